"""A test fixture with a space, a run and a budget, and shortcuts for budget operations."""

from __future__ import annotations

from typing import Any

from tests.statemachine.support.driver import Driver, Result


class Money:
    """A run and a budget with the given settings. `run` and `budget` are their IDs."""

    def __init__(self, driver: Driver, limit: int = 100, **settings: Any) -> None:
        self.driver = driver
        self.run = str(driver.do("scopes.create")["id"])
        self.budget = self.make("llm", limit, **settings)

    def make(self, name: str, limit: int, **settings: Any) -> str:
        """Create another budget and return its ID."""
        given = {"name": name, "currency": "USD", "scale": 2, "limit_minor": str(limit), **settings}
        return str(self.driver.do("budgets.create", **given)["id"])

    def reserve(self, amount: int, **more: Any) -> Result:
        given = {"budget_id": self.budget, "scope_id": self.run, "holder": "ann", "amount_minor": str(amount), **more}
        return self.driver.do("budgets.reserve", **given)

    def held(self, amount: int, **more: Any) -> str:
        """Reserve an amount and return the reservation ID."""
        return str(self.reserve(amount, **more)["reservationId"])

    def settle(self, reservation: str, amount: int, key: str = "k", **more: Any) -> Result:
        given = {"budget_id": self.budget, "reservation_id": reservation, "work_key": key, **more}
        return self.driver.do("budgets.settle", amount_minor=str(amount), **given)

    def void(self, reservation: str, key: str = "k", **more: Any) -> Result:
        return self.driver.do(
            "budgets.void", **{"budget_id": self.budget, "reservation_id": reservation, "work_key": key, **more}
        )

    def change(self, **settings: Any) -> Result:
        return self.driver.do("budgets.change", budget_id=self.budget, **settings)

    def view(self) -> dict[str, Any]:
        found: dict[str, Any] = self.driver.ask("budgets.get", budget_id=self.budget).body
        return found

    def sums(self) -> tuple[int, int, int]:
        """Return the spent, reserved and available amounts."""
        view = self.view()
        return int(view["spentMinor"]), int(view["reservedMinor"]), int(view["availableMinor"])

    def events(self) -> list[dict[str, Any]]:
        """Return the budget events with their payloads."""
        found = self.driver.ask("events.list", limit=1000)["events"]
        return [{"type": one["type"], **one["payload"]} for one in found if one["type"].startswith("budget.")]

    def types(self) -> list[str]:
        return [event["type"].removeprefix("budget.") for event in self.events()]
