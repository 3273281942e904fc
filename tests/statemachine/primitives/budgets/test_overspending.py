"""Adversarial request sequences that try to overspend a budget or corrupt its balance."""

from __future__ import annotations

from datetime import UTC, datetime
from random import Random
from typing import Any

import pytest

from runstate_statemachine import machine
from runstate_statemachine.primitives.budgets import reservations
from runstate_statemachine.primitives.budgets.reservations import RESERVATIONS
from runstate_statemachine.primitives.budgets.state import BUDGETS
from runstate_statemachine.schema.types import MINOR_MAX, time_text
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.ledger import Ledger
from tests.statemachine.support.money import Money
from tests.tiers import seeds

DAY_MS = 86_400_000
NOT_AMOUNTS = [-1, 1, 1.5, "-1", "1.5", "1e3", "0x10", "", " 1", "1 ", "+1", "١", "1_000", "9" * 64, "0" * 65]
NOT_AMOUNTS += [True, None, [], {}, str(MINOR_MAX + 1)]


@pytest.fixture
def driver() -> Driver:
    return Driver()


@pytest.fixture
def money(driver: Driver) -> Money:
    return Money(driver)


class Books:
    """A budget's ledger, updated from its events."""

    def __init__(self, money: Money) -> None:
        self._money = money
        self._ledger = Ledger(money.budget)
        self._cursor: str | None = None

    def balance(self) -> Ledger:
        """Update the ledger, and check that it matches the budget."""
        while True:
            page = self._money.driver.ask("events.list", limit=1000, cursor=self._cursor).body
            self._ledger.read(page["events"])
            self._cursor = page["nextCursor"]
            if len(page["events"]) < 1000:
                assert (self._ledger.spent, self._ledger.reserved) == self._money.sums()[:2]
                return self._ledger


def books(money: Money) -> Ledger:
    return Books(money).balance()


def wall_ms(year: int, month: int, day: int) -> int:
    return int(datetime(year, month, day, tzinfo=UTC).timestamp()) * 1000


# ---------------------------------------------------------------------- amounts


@pytest.mark.parametrize("amount", NOT_AMOUNTS, ids=repr)
def test_invalid_amount_changes_no_balance(driver: Driver, money: Money, amount: Any) -> None:
    held = money.held(10)
    before = money.sums()
    for call in ("budgets.reserve", "budgets.settle"):
        given = {"budget_id": money.budget, "amount_minor": amount, "scope_id": money.run, "holder": "ann"}
        if call == "budgets.settle":
            given = {**given, "reservation_id": held, "work_key": "w", "allow_overrun": True}
            del given["scope_id"], given["holder"]
        refused = driver.do(call, **given)
        assert refused.code == "VALIDATION_FAILED"
        assert "amountMinor" in refused.message
    if amount is not None:
        refused = money.change(limit_minor=amount)
        assert refused.code == "VALIDATION_FAILED"
        assert "limitMinor" in refused.message
    assert money.sums() == before
    books(money)


def test_zero_can_be_reserved_and_settled(driver: Driver, money: Money) -> None:
    """0 is a valid amount. It reserves nothing, and charges nothing without an overrun."""
    nothing = money.held(0)
    assert money.settle(nothing, 1).code == "CONFLICT"
    assert money.settle(nothing, 0)["state"] == "SETTLED"
    assert money.settle(money.held(0), 101, allow_overrun=True)["chargedMinor"] == "100"
    assert money.reserve(1).code == "INSUFFICIENT_BUDGET"
    assert money.reserve(0).status == 201
    assert money.settle(money.held(0), 5, allow_overrun=True)["unchargedMinor"] == "5"
    assert books(money).charged == 100


def test_largest_amounts_add_up_and_survive_a_reload(driver: Driver) -> None:
    """One reservation can be charged in two periods, so its total may exceed 63 bits but never 64."""
    money = Money(driver, limit=MINOR_MAX, reset_every="DAY")
    held = money.held(MINOR_MAX)
    assert money.reserve(1).details["availableMinor"] == "0"
    assert money.settle(held, MINOR_MAX - 1, "today")["remainingMinor"] == "1"
    driver.apply(advance_ms=DAY_MS)
    settled = money.settle(held, MINOR_MAX, "tomorrow", allow_overrun=True)
    assert (settled["chargedMinor"], settled["state"]) == (str(MINOR_MAX), "SETTLED")
    assert driver.first.store.rows(RESERVATIONS)[held].charged_minor == 2 * MINOR_MAX - 1
    assert driver.first.reloaded().store.dump() == driver.first.store.dump()
    assert books(money).charged == 2 * MINOR_MAX - 1


@pytest.mark.parametrize("currency", ["EUR", "US", "USDX", "U$D", "usd "])
def test_rejects_a_different_or_invalid_currency(driver: Driver, money: Money, currency: str) -> None:
    for call in ("budgets.create", "budgets.declare"):
        given = {"name": "llm", "currency": currency, "scale": 2, "limit_minor": "100"}
        refused = driver.do(call, **given)
        assert refused.code == ("CONFLICT" if currency == "EUR" else "VALIDATION_FAILED")
        assert "currency" in refused.message
    (row,) = driver.ask("budgets.list")["budgets"]
    assert (row["currency"], row["limitMinor"]) == ("USD", "100")


# ---------------------------------------------------------------------- mass expiry


@pytest.fixture
def overdue(monkeypatch: pytest.MonkeyPatch) -> Money:
    """A budget of 101, of which 1 stays reserved and 100 expire in one entry.

    That is more than the sweep and an operation on the budget release together.
    """
    monkeypatch.setattr(machine, "SWEPT_MAX", 30)
    monkeypatch.setattr(reservations, "OVERDUE_MAX", 20)
    money = Money(Driver(reload_every=10**9, checked=False), limit=101)
    driver = money.driver
    money.held(1)
    given = {"budget_id": money.budget, "scope_id": money.run, "holder": "ann", "amount_minor": "1"}
    wanted = driver.operation("budgets.reserve", settle_by=time_text(driver.wall_ms + 10_000), **given)
    assert {result.status for result in driver.apply([wanted] * 100)} == {201}
    assert money.sums() == (0, 101, 0)
    driver.advance(10_000)
    return money


def test_overrun_cannot_use_expired_reservations_awaiting_release(overdue: Money) -> None:
    kept = overdue.view()["reservations"][-1]["id"]
    settled = overdue.settle(kept, 101, allow_overrun=True)
    charged = int(settled["chargedMinor"])
    assert charged == 1 + machine.SWEPT_MAX + reservations.OVERDUE_MAX
    assert int(settled["unchargedMinor"]) == 101 - charged
    overdue.driver.settle_due()
    assert overdue.sums() == (charged, 0, 101 - charged)
    books(overdue)


def test_limit_cannot_drop_below_expired_reservations_awaiting_release(overdue: Money) -> None:
    """Otherwise the budget would be overcommitted, and no reservation could ever be released."""
    stays = 101 - machine.SWEPT_MAX - reservations.OVERDUE_MAX
    refused = overdue.change(limit_minor=str(stays - 1))
    assert refused.code == "CONFLICT"
    assert refused.details == {
        "spentMinor": "0",
        "spent": "0.00",
        "reservedMinor": str(stays),
        "reserved": f"{stays / 100:.2f}",
    }
    overdue.driver.settle_due()
    assert overdue.sums() == (0, 1, 100)
    assert overdue.change(limit_minor="1").status == 200
    books(overdue)


# ---------------------------------------------------------------------- concurrent calls


@seeds(range(10), fast=2)
def test_random_operations_in_one_entry_keep_the_ledger_balanced(seed: int) -> None:
    """Reserve, settle, void, overrun, resize and expiry occur in one entry, in any order and across periods."""
    random = Random(seed)
    driver = Driver(reload_every=7)
    money = Money(driver, limit=60, reset_every=random.choice(["NEVER", "DAY"]), soft_limit_minor="30")
    kept = Books(money)
    known: list[str] = []
    fine = {"", "CONFLICT", "NOT_FOUND", "INSUFFICIENT_BUDGET", "IDEMPOTENCY_CONFLICT", "VALIDATION_FAILED"}
    for _ in range(25):
        operations = []
        for _ in range(random.randrange(12)):
            budget, id_, key = {"budget_id": money.budget}, random.choice([*known[-6:], "rsv_x"]), random.choice("kl")
            match random.randrange(8):
                case 0 | 1 | 2:
                    by_ms = driver.wall_ms + random.choice([1, 1_000, DAY_MS])
                    given: dict[str, Any] = {"settle_by": random.choice([None, time_text(by_ms)])}
                    given |= {"scope_id": money.run, "holder": "ann", "amount_minor": str(random.choice([0, 1, 7, 25]))}
                    name = "budgets.reserve"
                case 3 | 4 | 5:
                    given = {"reservation_id": id_, "work_key": key, "allow_overrun": random.random() < 0.4}
                    given["amount_minor"] = str(random.choice([0, 1, 7, 25, 70, MINOR_MAX]))
                    name = "budgets.settle"
                case 6:
                    name, given = "budgets.void", {"reservation_id": id_, "work_key": key}
                case _:
                    name, given = "budgets.change", {"limit_minor": str(random.choice([31, 50, 60, 90]))}
            operations.append(driver.operation(name, **budget, **given))
        results = driver.apply(operations, advance_ms=random.choice([0, 0, 1, 999, 1_000, DAY_MS]))
        assert {result.code for result in results} <= fine
        known += [str(result["reservationId"]) for result in results if result.status == 201]
        kept.balance()
    driver.settle_due()
    ledger = kept.balance()
    assert len(ledger.ended) > 5
    assert ledger.charged > 0


def test_competing_settlements_and_voids_end_a_reservation_once(driver: Driver, money: Money) -> None:
    ways = [
        ("budgets.settle", {"amount_minor": "10", "work_key": "a"}),
        ("budgets.settle", {"amount_minor": "4", "work_key": "b"}),
        ("budgets.settle", {"amount_minor": "90", "work_key": "c", "allow_overrun": True}),
        ("budgets.void", {"work_key": "d"}),
    ]
    for shift in range(len(ways)):
        held = money.held(10)
        calls = ways[shift:] + ways[:shift]
        target = {"budget_id": money.budget, "reservation_id": held}
        driver.apply([driver.operation(name, **target, **given) for name, given in calls])
        assert held in books(money).ended
        money.change(limit_minor=str(money.sums()[0] + 100))


def test_retried_settlement_charges_once(driver: Driver, money: Money) -> None:
    """A retry gets the first response in the same entry and later, even after the reservation has ended."""
    held = money.held(50)
    part = driver.operation(
        "budgets.settle", budget_id=money.budget, reservation_id=held, amount_minor="20", work_key="p"
    )
    first, *others = driver.apply([part] * 5)
    assert [other.body for other in others] == [first.body] * 4
    assert money.settle(held, 21, "p").code == "IDEMPOTENCY_CONFLICT"
    assert money.settle(held, 20, "p", allow_overrun=True).body == first.body
    money.void(held, "p")
    assert money.settle(held, 20, "p").body == first.body
    assert money.settle(held, 20, "other").code == "CONFLICT"
    assert money.sums() == (20, 0, 80)
    books(money)


def test_retried_reservation_reserves_once(driver: Driver, money: Money) -> None:
    given: dict[str, Any] = {"idempotency": ("once", b"f"), "settle_by": time_text(driver.wall_ms + 1_000)}
    first = money.reserve(60, **given)
    assert money.reserve(60, **given).body == first.body
    assert money.reserve(60, **{**given, "idempotency": ("once", b"g")}).code == "IDEMPOTENCY_CONFLICT"
    driver.apply(advance_ms=1_000)
    again = money.reserve(60, **given)
    assert (again.replayed, again.body) == (True, first.body), "an ended reservation holds money again"
    assert money.sums() == (0, 0, 100)
    assert money.settle(str(first["reservationId"]), 60).code == "CONFLICT"
    books(money)


# ---------------------------------------------------------------------- period boundaries


@pytest.mark.parametrize(
    ("every", "edge"),
    [
        ("DAY", (2026, 1, 2)),
        ("WEEK", (2026, 1, 5)),
        ("MONTH", (2026, 2, 1)),
        ("DAY", (2028, 2, 29)),
        ("MONTH", (2028, 3, 1)),
    ],
)
def test_money_is_counted_once_at_a_period_boundary(driver: Driver, every: str, edge: tuple[int, int, int]) -> None:
    edge_ms = wall_ms(*edge)
    driver.advance(edge_ms - 1 - driver.wall_ms)
    money = Money(driver, reset_every=every)
    open_, late, last = money.held(30), money.held(30, settle_by=time_text(edge_ms)), money.held(40)
    assert money.settle(last, 40)["chargedMinor"] == "40"  # a millisecond before the boundary
    assert money.reserve(1).details == {
        "availableMinor": "0",
        "available": "0.00",
        "name": "llm",
        "resetsAt": time_text(edge_ms),
    }
    wanted = [
        driver.operation("budgets.reserve", budget_id=money.budget, scope_id=money.run, holder="b", amount_minor="70"),
        driver.operation(
            "budgets.settle", budget_id=money.budget, reservation_id=late, amount_minor="30", work_key="k"
        ),
        driver.operation(
            "budgets.settle",
            budget_id=money.budget,
            reservation_id=open_,
            amount_minor="31",
            work_key="k",
            allow_overrun=True,
        ),
    ]
    more, expired, over = driver.apply(wanted, advance_ms=1)
    assert (more.status, expired.code) == (201, "CONFLICT")
    assert (over["chargedMinor"], over["unchargedMinor"]) == ("30", "1"), "it is charged to the new period"
    assert money.sums() == (30, 70, 0)
    ledger = books(money)
    assert (ledger.charged, money.types().count("reset")) == (70, 1)


def test_backward_clock_step_does_not_reset_the_budget(driver: Driver) -> None:
    money = Money(driver, reset_every="DAY")
    money.settle(money.held(100), 100)
    driver.apply(advance_ms=DAY_MS)
    money.settle(money.held(100), 100)
    for back_ms in (1, DAY_MS, 40 * DAY_MS):
        (refused,) = driver.apply(
            [
                driver.operation(
                    "budgets.reserve", budget_id=money.budget, scope_id=money.run, holder="b", amount_minor="1"
                )
            ],
            wall_ms=driver.wall_ms - back_ms,
        )
        assert refused.code == "INSUFFICIENT_BUDGET"
    assert money.sums() == (100, 0, 0)
    books(money)


def test_changing_the_period_frees_no_money(driver: Driver) -> None:
    money = Money(driver, reset_every="DAY")
    money.settle(money.held(100), 100)
    for every in ("NEVER", "WEEK", "DAY", "MONTH", "DAY"):
        money.change(reset_every=every)
        assert money.sums() == (100, 0, 0)
    assert money.types().count("reset") == 0


# ---------------------------------------------------------------------- soft limits


def test_soft_limit_event_is_emitted_once_per_period(driver: Driver) -> None:
    money = Money(driver, limit=1_000, soft_limit_minor="50", reset_every="DAY")
    for day in range(1, 4):
        held = money.held(60)
        for part in range(6):
            money.settle(held, 10, f"{part}")
        money.settle(money.held(1), 200, "over", allow_overrun=True)
        money.settle(money.held(5), 5)
        money.void(money.held(500))
        assert money.types().count("soft-limit-reached") == day
        driver.apply(advance_ms=DAY_MS)
    (told, *_) = [event for event in money.events() if event["type"] == "budget.soft-limit-reached"]
    assert (told["spentMinor"], told["softLimitMinor"]) == ("50", "50")
    books(money)


def test_reservations_do_not_count_towards_the_soft_limit(driver: Driver) -> None:
    money = Money(driver, soft_limit_minor="50")
    held = money.held(100)
    money.settle(held, 49)
    money.void(held)
    assert "soft-limit-reached" not in money.types()


# ---------------------------------------------------------------------- resizing


def test_limit_cannot_drop_below_spent_plus_reserved(driver: Driver, money: Money) -> None:
    held = money.held(30)
    money.settle(money.held(20), 20)
    assert money.change(limit_minor="49").details == {
        "spentMinor": "20",
        "spent": "0.20",
        "reservedMinor": "30",
        "reserved": "0.30",
    }
    assert money.change(limit_minor="0").code == "CONFLICT"
    assert money.change(limit_minor="50").status == 200
    assert money.sums() == (20, 30, 0)
    assert money.settle(held, 31, allow_overrun=True)["unchargedMinor"] == "1"
    assert money.change(limit_minor="49").code == "CONFLICT"
    books(money)


# ---------------------------------------------------------------------- ended runs, deleted spaces


@pytest.mark.parametrize("end", ["scopes.cancel", "scopes.complete"])
@pytest.mark.parametrize("above", [True, False])
def test_ended_run_can_settle_and_void_but_not_reserve(driver: Driver, end: str, above: bool) -> None:
    money = Money(driver)
    root, money.run = money.run, str(driver.do("scopes.create", parent_id=money.run)["id"])
    one, two = money.held(30), money.held(30)
    driver.do(end, scope_id=root if above else money.run)
    assert money.reserve(1).code == "SCOPE_CANCELLED"
    assert money.settle(one, 50, allow_overrun=True)["chargedMinor"] == "50"
    assert money.void(two)["releasedMinor"] == "30"
    assert money.sums() == (50, 0, 50)
    books(money)


def test_expired_run_can_settle_but_not_reserve(driver: Driver, money: Money) -> None:
    money.run = str(driver.do("scopes.create", deadline=time_text(driver.wall_ms + 1_000))["id"])
    held = money.held(30)
    driver.apply(advance_ms=1_000)
    assert money.reserve(1).code == "DEADLINE_EXCEEDED"
    assert money.settle(held, 30).status == 200
    books(money)


@pytest.mark.slow
def test_space_deletion_rejects_charges_and_survives_due_reservations() -> None:
    """Its reservations fall due, and its periods end, while they are removed in steps."""
    driver = Driver(reload_every=10**9, checked=False)
    default, owner = driver.space, driver.actor
    driver.space = driver.new_space("gone")
    driver.actor = driver.key("boss", "work", "read", "resource_config")
    money = Money(driver, limit=10_000, reset_every="DAY")
    held = money.settle(money.held(10), 4, "k") and money.held(10)
    given = {"budget_id": money.budget, "holder": "ann", "amount_minor": "1"}
    for _ in range(40):
        run = driver.do("scopes.create")["id"]
        wanted = driver.operation("budgets.reserve", scope_id=run, settle_by=time_text(driver.wall_ms + 10), **given)
        driver.apply([wanted] * 25)
    gone, driver.space = driver.space, default
    driver.do("spaces.delete", space_id=gone)
    for call in (
        money.reserve(1, space=gone),
        money.settle(held, 1, space=gone),
        money.void(held, space=gone),
        driver.ask("budgets.get", budget_id=money.budget, space=gone),
    ):
        assert call.code == "UNAUTHENTICATED"
    driver.actor = owner
    assert money.settle(held, 1).code == "NOT_FOUND", "it belongs to another space"
    for _ in range(20):
        driver.apply(advance_ms=5)
    driver.apply(advance_ms=DAY_MS)
    driver.settle_due()
    assert (len(driver.first.store.rows(BUDGETS)), len(driver.first.store.rows(RESERVATIONS))) == (0, 0)
    assert gone not in driver.first.store.usage
