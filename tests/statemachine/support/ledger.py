"""An independent ledger that rebuilds a budget's balances from its events and checks them after each one."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any


class Ledger:
    """The ledger of one budget, which checks these invariants after every event.

    - Spent plus reserved never exceeds the limit.
    - A reservation ends once.
    - No event charges, voids or releases more than was available.
    - The balances in each event match the ledger.
    """

    def __init__(self, budget_id: str) -> None:
        self.budget_id = budget_id
        self.limit = 0
        self.spent = 0  # in the current period
        self.charged = 0  # over all periods
        self.held: dict[str, int] = {}  # active reservations
        self.ended: dict[str, str] = {}  # reservation -> final state

    @property
    def reserved(self) -> int:
        return sum(self.held.values())

    def read(self, events: Iterable[Mapping[str, Any]]) -> Ledger:
        """Apply the space's next events, oldest first. Events of other objects are ignored."""
        for event in events:
            if event["aggregate"] == {"type": "budget", "id": self.budget_id}:
                self._take(event["type"], event["payload"])
                assert self.spent >= 0, event
                assert self.spent + self.reserved <= self.limit, (event, self.spent, self.reserved, self.limit)
        return self

    def _take(self, type_: str, facts: Mapping[str, Any]) -> None:
        reservation = facts.get("reservationId", "")
        match type_.removeprefix("budget."):
            case "created" | "changed":
                self.limit = int(facts["limitMinor"])
            case "reserved":
                assert reservation not in self.held, facts
                assert reservation not in self.ended, facts
                self.held[reservation] = int(facts["amountMinor"])
                assert int(facts["availableMinor"]) == self.limit - self.spent - self.reserved, facts
            case "settled":
                charged, remaining = int(facts["chargedMinor"]), int(facts["remainingMinor"])
                left = self.held.pop(reservation)
                if facts["state"] == "ACTIVE":
                    assert left - charged == remaining > 0, (facts, left)
                    self.held[reservation] = remaining
                else:
                    assert remaining == 0, facts
                    self._end(reservation, facts["state"])
                self.spent += charged
                self.charged += charged
            case "voided" | "released":
                assert self.held.pop(reservation) == int(facts["releasedMinor"]), facts
                self._end(reservation, facts["state"])
            case "reset":
                assert self.spent == int(facts["spentMinor"]) > 0, facts
                self.spent = 0
            case "soft-limit-reached":
                assert self.spent == int(facts["spentMinor"]) >= int(facts["softLimitMinor"]), facts
            case _:
                raise AssertionError(f"the ledger does not handle {type_} events")

    def _end(self, reservation: str, state: str) -> None:
        assert reservation not in self.ended, (reservation, state)
        self.ended[reservation] = state
