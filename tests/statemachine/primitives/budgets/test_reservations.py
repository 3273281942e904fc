"""Reserving, charging and freeing money: the balance is conserved regardless of when the sweep runs."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from runstate_statemachine import machine
from runstate_statemachine.core.context import Context
from runstate_statemachine.machine import Machine
from runstate_statemachine.primitives.budgets import accounts, amounts, reservations
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.budgets.reservations import ENDED, RESERVATIONS, RESERVED, RESPONSES
from runstate_statemachine.primitives.budgets.state import BUDGETS, Terms
from runstate_statemachine.runs.state import RETENTION_MS
from runstate_statemachine.schema.errors import ApiError
from runstate_statemachine.schema.log_entry import SYSTEM
from runstate_statemachine.schema.types import MINOR_MAX, time_text
from runstate_statemachine.store.tables import Store
from tests.statemachine.primitives.budgets import dimes
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.money import Money

DAY_MS = 86_400_000


@pytest.fixture
def driver() -> Driver:
    return Driver()


@pytest.fixture
def money(driver: Driver) -> Money:
    return Money(driver)


@pytest.fixture
def unswept(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Disable the sweep, as if more were due than one entry can process."""
    monkeypatch.setattr(machine, "SWEPT_MAX", 0)
    yield
    monkeypatch.undo()


def context_of(driver: Driver) -> Context:
    """Return an operation context on the first replica. The caller must undo its changes."""
    first = driver.first
    return Context(
        first.store, driver.space, driver.actor, 999, driver.lease_ms, driver.wall_ms, position=0, entropy=bytes(16)
    )


def soon(driver: Driver, ms: int = 10_000) -> str:
    return time_text(driver.wall_ms + ms)


# ---------------------------------------------------------------------- exact sums


@pytest.mark.slow
def test_dimes_add_up_to_the_cent() -> None:
    seen = []

    def look(machine: Machine) -> None:
        loaded = Store()
        loaded.load(machine.store.dump())
        (budget,) = loaded.rows(BUDGETS).all()
        held = sum(one.left_minor for one in loaded.rows(RESERVATIONS).all())
        assert amounts.join(held) == loaded.rows(RESERVATIONS).total(RESERVED, budget.id)
        seen.append((budget.spent_minor, held))

    dimes.run(3_000, look)
    assert seen == [(0, 30_000), (30_000, 0)]


def test_concurrent_reservations_never_exceed_the_limit(driver: Driver, money: Money) -> None:
    wanted = [
        driver.operation(
            "budgets.reserve", budget_id=money.budget, scope_id=money.run, holder=f"w{n}", amount_minor="7"
        )
        for n in range(100)
    ]
    results = driver.apply(wanted)
    assert [result.status for result in results].count(201) == 14
    assert {result.code for result in results if result.status != 201} == {"INSUFFICIENT_BUDGET"}
    assert {result.details["availableMinor"] for result in results if result.code} == {"2"}
    assert money.sums() == (0, 98, 2)


def test_out_of_range_amounts_fail_an_assertion(driver: Driver, money: Money) -> None:
    held = money.held(100)
    record = driver.first.store.rows(RESERVATIONS)[held]
    context = context_of(driver)
    budget = driver.first.store.rows(BUDGETS)[money.budget]
    for wrong in (
        lambda: accounts.charge(context, budget, amounts.AMOUNT_MAX + 1, money.run),
        lambda: accounts.charge(context, budget, -1, money.run),
        lambda: reservations.reserve(context, budget, money.run, "ann", 1),
        lambda: reservations.reserve(context, budget, money.run, "ann", -1),
        lambda: reservations.settle(context, record, -1, "k"),
        lambda: budgets.change(context, budget, Terms(MINOR_MAX + 1)),
        lambda: budgets.change(context, budget, Terms(5, soft_limit_minor=6)),
    ):
        with pytest.raises(AssertionError):
            wrong()
        driver.first.store.undo(0, 0)


def test_stale_budget_record_cannot_spend_twice(driver: Driver, money: Money) -> None:
    """A caller with a stale budget record, such as one that makes two reservations, cannot spend money twice."""
    context = context_of(driver)
    before = driver.first.store.rows(BUDGETS)[money.budget]
    accounts.charge(context, before, before.limit, money.run)
    with pytest.raises(AssertionError):
        reservations.reserve(context, before, money.run, "ann", 1)
    driver.first.store.undo(0, 0)


# ---------------------------------------------------------------------- a reservation ends once


@pytest.mark.parametrize("ending", ["settle", "void", "release"])
def test_a_reservation_ends_once(driver: Driver, money: Money, ending: str) -> None:
    held = money.held(10, settle_by=soon(driver))
    match ending:
        case "settle":
            money.settle(held, 10)
        case "void":
            money.void(held)
        case "release":
            driver.apply(advance_ms=10_000)
    context, record = context_of(driver), driver.first.store.rows(RESERVATIONS)[held]
    for again in (
        lambda: reservations.settle(context, record, 0, "other"),
        lambda: reservations.void(context, record, "other"),
        lambda: reservations.release(context, record),
        lambda: reservations._end(context, record, record.state),
        lambda: reservations.settle_within(context, record, 5),
    ):
        with pytest.raises(AssertionError):
            again()
        driver.first.store.undo(0, 0)
    for call in (
        money.settle(held, 1, "late"),
        money.void(held, "late"),
        money.settle(held, 1, "l", allow_overrun=True),
    ):
        assert call.code == "CONFLICT"
        assert call.details == {"state": record.state}


def test_expiry_precedes_settlement_in_the_same_entry(driver: Driver, money: Money) -> None:
    """Expiry precedes settlement in the same entry. A settlement just before the deadline succeeds."""
    late, punctual = money.held(10, settle_by=soon(driver)), money.held(20, settle_by=soon(driver))
    assert driver.do("scopes.create", advance_ms=9_999).status == 201
    assert money.settle(punctual, 20).status == 200
    driver.advance(1)
    assert money.settle(late, 10).code == "CONFLICT"
    assert money.sums() == (20, 0, 80)
    assert money.types()[-2:] == ["settled", "released"]


@pytest.mark.usefixtures("unswept")
def test_expired_reservation_is_available_before_the_sweep(driver: Driver, money: Money) -> None:
    late, kept = money.held(60, settle_by=soon(driver)), money.held(40)
    driver.apply(advance_ms=10_000)
    assert driver.first.store.rows(RESERVATIONS)[late].state == "ACTIVE", "test setup: it must not be swept yet"
    assert money.sums() == (0, 40, 60)
    assert {one["id"]: (one["state"], one["reservedMinor"]) for one in money.view()["reservations"]} == {
        late: ("RELEASED", "0"),
        kept: ("ACTIVE", "40"),
    }
    assert money.settle(late, 1).code == "CONFLICT"
    assert money.void(late).code == "CONFLICT"
    assert money.reserve(61).details == {"availableMinor": "60", "available": "0.60", "name": "llm"}
    assert money.reserve(60).status == 201
    assert money.types()[-2:] == ["released", "reserved"]
    assert money.sums() == (0, 100, 0)


@pytest.mark.usefixtures("unswept")
@pytest.mark.parametrize("call", ["overrun", "lower"])
def test_overrun_and_limit_change_see_expiry_before_the_sweep(driver: Driver, money: Money, call: str) -> None:
    money.held(60, settle_by=soon(driver))
    mine = money.held(10)
    driver.apply(advance_ms=10_000)
    if call == "overrun":
        assert money.settle(mine, 100, allow_overrun=True)["chargedMinor"] == "100"
    else:
        assert money.change(limit_minor="9").details == {
            "spentMinor": "0",
            "spent": "0.00",
            "reservedMinor": "10",
            "reserved": "0.10",
        }
        assert money.change(limit_minor="10").status == 200
    assert "released" in money.types()


def test_mass_expiry_frees_money_in_the_same_entry(driver: Driver) -> None:
    many = reservations.OVERDUE_MAX * 3
    money = Money(Driver(reload_every=10**9, checked=False), limit=many)
    driver = money.driver
    operations = [
        driver.operation(
            "budgets.reserve",
            budget_id=money.budget,
            scope_id=money.run,
            holder="ann",
            amount_minor="1",
            settle_by=soon(driver),
        )
        for _ in range(many)
    ]
    driver.apply(operations)
    assert money.sums() == (0, many, 0)
    driver.advance(10_000)
    (first,) = driver.apply(
        [driver.operation("budgets.reserve", budget_id=money.budget, scope_id=money.run, holder="b", amount_minor="1")]
    )
    assert first.status == 201
    driver.settle_due()
    assert money.sums() == (0, 1, many - 1)


def test_settle_within_only_shortens_the_deadline(driver: Driver, money: Money) -> None:
    """An admission does this when its delivery ends."""
    plain, early = money.held(10), money.held(10, settle_by=soon(driver))
    for replica in (driver.first, driver.second):
        context = Context(replica.store, driver.space, SYSTEM, 5, 0, driver.wall_ms, position=0, entropy=bytes(16))
        for held in (plain, early):
            reservations.settle_within(context, replica.store.rows(RESERVATIONS)[held], 3_600_000)
        replica.store.commit()
    driver.apply(advance_ms=10_000)
    assert money.sums() == (0, 10, 90)
    driver.apply(advance_ms=3_590_000)
    assert money.sums() == (0, 0, 100)
    assert money.settle(plain, 5).code == "CONFLICT"


# ---------------------------------------------------------------------- retention


def test_oldest_ended_reservations_are_evicted_over_the_limit(
    driver: Driver, money: Money, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reservations, "ENDED_MAX", 3)
    held = [money.held(1) for _ in range(5)]
    for one in held:
        money.settle(one, 1)
    rows = driver.first.store.rows(RESERVATIONS)
    assert [one.id for one in rows.ordered(ENDED, driver.space)] == held[2:]
    assert len(driver.first.store.rows(RESPONSES)) == 3
    assert money.sums() == (5, 0, 95)
    assert money.settle(held[0], 1).code == "NOT_FOUND"


def test_eviction_deletes_all_partial_settlements(
    driver: Driver, money: Money, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reservations, "ENDED_MAX", 1)
    long = money.held(20)
    for part in range(20):
        money.settle(long, 1, f"part {part}")
    for _ in range(3):
        money.settle(money.held(1), 1)
    rows, answers = driver.first.store.rows(RESERVATIONS), driver.first.store.rows(RESPONSES)
    assert long not in rows
    assert not [one for one in answers.all() if one.reservation_id == long]


def test_purge_deletes_partial_settlements_in_bounded_steps(
    driver: Driver, money: Money, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reservations, "STEP_RECORDS", 4)
    long = money.held(10)
    for part in range(10):
        money.settle(long, 1, f"part {part}")
    driver.wall_ms += reservations.ENDED_RETENTION_MS
    driver.apply()
    assert len(driver.first.store.rows(RESPONSES)) == 6
    driver.wall_ms += 1
    driver.apply()
    driver.wall_ms += 1
    driver.apply()
    assert (len(driver.first.store.rows(RESPONSES)), len(driver.first.store.rows(RESERVATIONS))) == (0, 0)
    assert money.sums() == (10, 0, 90)


def test_limit_on_partial_settlements_allows_a_final_settle_or_void(
    driver: Driver, money: Money, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runstate_statemachine.primitives.budgets.reservation_handlers.PARTS_MAX", 2)
    held = money.held(10)
    assert [money.settle(held, 1, str(part)).status for part in range(3)] == [200, 200, 409]
    assert money.settle(held, 1, "1").status == 200
    assert money.settle(held, 8, "all")["state"] == "SETTLED"
    other = money.held(10)
    for part in range(2):
        money.settle(other, 1, str(part))
    assert money.void(other)["releasedMinor"] == "8"


def test_purged_run_releases_its_reservations_in_bounded_steps(driver: Driver, money: Money) -> None:
    held = [money.held(10) for _ in range(3)]
    money.settle(held[0], 10)
    context = context_of(driver)
    assert [reservations._expire_in_run(context, money.run, 1) for _ in range(3)] == [1, 1, 0]
    driver.first.store.undo(0, 0)
    driver.do("scopes.complete", scope_id=money.run)
    driver.advance(RETENTION_MS)
    driver.settle_due()
    assert money.sums() == (10, 0, 90)
    view = {one["id"]: one["state"] for one in money.view()["reservations"]}
    assert view == {held[1]: "RELEASED", held[2]: "RELEASED"}


def test_space_deletion_removes_budgets_and_reservations(driver: Driver) -> None:
    operator_space = driver.space
    driver.space = driver.new_space("gone")
    driver.actor = driver.key("boss", "work", "read", "resource_config")
    money = Money(driver)
    money.settle(money.held(10), 4)
    money.void(money.held(10))
    gone, driver.space = driver.space, operator_space
    driver.do("spaces.delete", space_id=gone)
    driver.settle_due()
    store = driver.first.store
    assert [len(store.rows(table)) for table in (BUDGETS, RESERVATIONS, RESPONSES)] == [0, 0, 0]
    assert gone not in store.usage


def test_response_is_stored_once_per_operation_and_work_key(driver: Driver, money: Money) -> None:
    held = money.held(10)
    money.settle(held, 4)
    context = context_of(driver)
    answered = reservations.find_response(context, held, "settle", "k")
    assert answered is not None
    with pytest.raises(AssertionError):
        reservations.store_response(context, answered)
    assert reservations.find_response(context, held, "void", "k") is None


# ---------------------------------------------------------------------- waiters


def test_every_balance_change_wakes_budget_watchers(driver: Driver, money: Money) -> None:
    topic = (RESERVATIONS.name, money.budget)
    held = money.held(10)
    assert topic in driver.applied.touched
    money.settle(held, 1)
    assert topic in driver.applied.touched
    money.void(held)
    assert topic in driver.applied.touched
    money.held(10, settle_by=soon(driver))
    driver.apply(advance_ms=10_000)
    assert topic in driver.applied.touched


def test_shortage_reports_the_available_amount(driver: Driver, money: Money) -> None:
    view = driver.first.view(driver.space, driver.actor)
    budget = driver.first.store.rows(BUDGETS)[money.budget]
    assert reservations.shortage(view, budget, budget.limit) is None
    refused = reservations.shortage(view, budget, budget.limit + 1)
    assert isinstance(refused, ApiError)
    assert (refused.error.code, refused.details) == (
        "INSUFFICIENT_BUDGET",
        {"availableMinor": "100", "available": "1.00", "name": "llm"},
    )
