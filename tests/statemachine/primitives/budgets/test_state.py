"""Budget names, terms, periods and soft limits, and the responses and errors of their operations."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from runstate_statemachine import machine
from runstate_statemachine.core.declarations import OPERATIONS
from runstate_statemachine.primitives.budgets import handlers as budget_handlers
from runstate_statemachine.primitives.budgets import reservations
from runstate_statemachine.primitives.budgets.reservations import RESERVATIONS
from runstate_statemachine.primitives.budgets.state import BUDGETS
from runstate_statemachine.schema.types import MINOR_MAX, time_text
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.money import Money

DAY_MS = 86_400_000
SETTINGS: dict[str, Any] = {"currency": "USD", "scale": 2, "limitMinor": "100"}


@pytest.fixture
def driver() -> Driver:
    return Driver()


@pytest.fixture
def unswept(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Disable the sweep, as if more were due than one entry can process."""
    monkeypatch.setattr(machine, "SWEPT_MAX", 0)
    yield
    monkeypatch.undo()


# ---------------------------------------------------------------------- creating


def test_create_returns_the_budget(driver: Driver) -> None:
    made = driver.do("budgets.create", name="llm", currency="eur", scale=3, limit_minor="0250", reset_every="MONTH")
    assert made.status == 201
    assert made["id"].startswith("bdg_")
    assert made.body == {
        "id": made["id"],
        "name": "llm",
        "currency": "EUR",
        "scale": 3,
        "limitMinor": "250",
        "softLimitMinor": None,
        "resetEvery": "MONTH",
        "resetsAt": "2026-02-01T00:00:00.000Z",
    }
    assert driver.do("budgets.create", name="llm", currency="EUR", scale=3, limit_minor="250").body == made.body


@pytest.mark.parametrize(
    ("bad", "field"),
    [
        ({"limitMinor": "1.5"}, "limitMinor"),
        ({"limitMinor": "+1"}, "limitMinor"),
        ({"limitMinor": " 1"}, "limitMinor"),
        ({"limitMinor": "1\n"}, "limitMinor"),
        ({"limitMinor": "١"}, "limitMinor"),
        ({"limitMinor": ""}, "limitMinor"),
        ({"limitMinor": "0" * 65}, "limitMinor"),
        ({"limitMinor": "9" * 64}, "limitMinor"),
        ({"limitMinor": str(MINOR_MAX + 1)}, "limitMinor"),
        ({"limitMinor": 100}, "limitMinor"),
        ({"limitMinor": None}, "limitMinor"),
        ({"softLimitMinor": "101"}, "softLimitMinor"),
        ({"softLimitMinor": str(MINOR_MAX + 1)}, "softLimitMinor"),
        ({"resetEvery": "YEAR"}, "resetEvery"),
        ({"currency": "USDX"}, "currency"),
        ({"currency": "ÜSD"}, "currency"),
        ({"scale": -1}, "scale"),
        ({"scale": 10}, "scale"),
        ({"scale": 2.0}, "scale"),
        ({"scale": True}, "scale"),
    ],
)
def test_validation_error_names_the_field(driver: Driver, bad: dict[str, Any], field: str) -> None:
    refused = driver.do("budgets.create", name="llm", **{**SETTINGS, **bad})
    assert refused.code == "VALIDATION_FAILED"
    assert field in refused.message
    assert len(driver.first.store.rows(BUDGETS)) == 0


@pytest.mark.parametrize(
    ("other", "text"),
    [
        ({"currency": "EUR"}, "currency is USD, not EUR"),
        ({"scale": 0}, "scale is 2, not 0"),
        ({"limitMinor": "99"}, "limitMinor is 100, not 99"),
        ({"softLimitMinor": "9"}, "softLimitMinor is 0, not 9"),
        ({"resetEvery": "DAY"}, "resetEvery is NEVER, not DAY"),
    ],
)
@pytest.mark.parametrize("call", ["budgets.create", "budgets.declare"])
def test_conflict_names_the_differing_setting(driver: Driver, call: str, other: dict[str, Any], text: str) -> None:
    driver.do("budgets.create", name="llm", **SETTINGS)
    refused = driver.do(call, name="llm", **{**SETTINGS, **other})
    assert refused.code == "CONFLICT"
    assert refused.details == {"differs": [*other]}
    assert text in refused.message


def test_declaring_an_existing_budget_changes_nothing(driver: Driver) -> None:
    assert OPERATIONS["budgets.declare"].lookup is not None
    made = driver.do("budgets.declare", name="llm", **SETTINGS)
    assert made.status == 201
    for given in ({}, SETTINGS, {"currency": "usd"}):
        found = driver.do("budgets.declare", name="llm", **given)
        assert (found.status, found.body) == (200, made.body)
        assert not driver.applied.touched
    assert driver.do("budgets.declare", name="other").code == "NOT_FOUND"


@pytest.mark.parametrize("missing", ["currency", "scale", "limitMinor"])
def test_declaring_a_new_budget_requires_its_settings(driver: Driver, missing: str) -> None:
    refused = driver.do(
        "budgets.declare", name="llm", **{name: value for name, value in SETTINGS.items() if name != missing}
    )
    assert refused.code == "VALIDATION_FAILED"
    assert refused.message.startswith(f"{missing}: ")


def test_budgets_per_space_are_limited(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(budget_handlers, "BUDGETS_MAX", 2)
    for name in ("a", "b"):
        assert driver.do("budgets.create", name=name, **SETTINGS).status == 201
    for call in ("budgets.create", "budgets.declare"):
        assert driver.do(call, name="c", **SETTINGS).code == "RESOURCE_EXHAUSTED"
        assert driver.do(call, name="a", **SETTINGS).status == 200


def test_budgets_are_isolated_by_space(driver: Driver) -> None:
    money = Money(driver)
    held = money.held(10)
    other = driver.new_space("other")
    actor = driver.key("other", "work", "read", "resource_config", space=other)
    there = {"space": other, "actor": actor}
    assert driver.ask("budgets.get", budget_id=money.budget, **there).code == "NOT_FOUND"
    assert driver.ask("budgets.list", **there).body == {"budgets": []}
    assert driver.do("budgets.change", budget_id=money.budget, limit_minor="1", **there).code == "NOT_FOUND"
    assert driver.do("budgets.create", name="llm", **SETTINGS, **there).status == 201
    mine = driver.do("budgets.declare", name="llm", **there)["id"]
    run = driver.do("scopes.create", **there)["id"]
    assert money.reserve(1, scope_id=run, **there).code == "NOT_FOUND"
    assert money.settle(held, 1, **there).code == "NOT_FOUND"
    assert money.settle(held, 1, budget_id=mine, **there).code == "NOT_FOUND"
    assert money.void(held, budget_id=mine, **there).code == "NOT_FOUND"


def test_reservation_of_another_budget_is_not_found(driver: Driver) -> None:
    money = Money(driver)
    held = money.held(10)
    other = money.make("other", 100)
    assert money.settle(held, 1, budget_id=other).code == "NOT_FOUND"
    assert money.void(held, budget_id=other).code == "NOT_FOUND"


# ---------------------------------------------------------------------- changing


def test_change_keeps_omitted_settings(driver: Driver) -> None:
    money = Money(driver, soft_limit_minor="50", reset_every="DAY")
    assert money.change().status == 200
    assert not driver.applied.touched
    assert money.change(limit_minor="90").status == 200
    view = money.view()
    assert (view["limitMinor"], view["softLimitMinor"], view["resetEvery"]) == ("90", "50", "DAY")
    assert money.change(reset_every="NEVER")["resetsAt"] is None


def test_change_emits_an_event_and_is_audited(driver: Driver) -> None:
    money = Money(driver)
    money.change(limit_minor="90", soft_limit_minor="5")
    assert money.events()[-1] == {
        "type": "budget.changed",
        "name": "llm",
        "limitMinor": "90",
        "limit": "0.90",
        "softLimitMinor": "5",
        "softLimit": "0.05",
        "resetEvery": "NEVER",
    }
    audited = [row["operation"] for row in driver.ask("audit.list")["audit"]]
    assert audited[:2] == ["budgets.change", "budgets.create"]


# ---------------------------------------------------------------------- periods


@pytest.mark.usefixtures("unswept")
@pytest.mark.parametrize("call", ["reserve", "overrun", "lower", "void"])
def test_a_period_is_over_before_the_sweep(driver: Driver, call: str) -> None:
    money = Money(driver, reset_every="DAY")
    money.settle(money.held(90), 90)
    held = money.held(10)
    driver.apply(advance_ms=DAY_MS)
    assert driver.first.store.rows(BUDGETS)[money.budget].spent_minor == 90, "test setup: it must not be swept yet"
    assert money.sums() == (0, 10, 90)
    assert money.reserve(91).details == {
        "availableMinor": "90",
        "available": "0.90",
        "name": "llm",
        "resetsAt": time_text(driver.wall_ms + DAY_MS),
    }
    match call:
        case "reserve":
            assert money.reserve(90).status == 201
            assert money.sums() == (0, 100, 0)
        case "overrun":
            assert money.settle(held, 101, allow_overrun=True)["unchargedMinor"] == "1"
            assert money.sums() == (100, 0, 0)
        case "lower":
            assert money.change(limit_minor="10").status == 200
            assert money.sums() == (0, 10, 0)
        case "void":
            money.void(held)
            assert money.sums() == (0, 0, 100)
    assert money.types().count("reset") == 1


def test_missed_periods_cause_one_reset(driver: Driver) -> None:
    money = Money(driver, reset_every="DAY")
    money.settle(money.held(90), 90)
    driver.apply(advance_ms=40 * DAY_MS)
    assert money.types().count("reset") == 1
    money.settle(money.held(5), 5)
    driver.apply(advance_ms=DAY_MS - 1)
    assert money.sums() == (5, 0, 95)
    driver.apply(advance_ms=1)
    assert money.sums() == (0, 0, 100)


def test_no_reset_is_scheduled_while_nothing_is_spent(driver: Driver) -> None:
    money = Money(driver, reset_every="DAY")
    money.settle(money.held(5), 0)
    slots = driver.first.store.due["wall"]._slots
    assert not [keys for (_, kind), keys in slots.items() if kind == "budgets.reset"]
    money.settle(money.held(5), 1)
    assert [keys for (_, kind), keys in slots.items() if kind == "budgets.reset"] == [money.budget]


@pytest.mark.parametrize(("old", "new"), [("NEVER", "WEEK"), ("DAY", "MONTH"), ("MONTH", "DAY"), ("WEEK", "NEVER")])
def test_period_change_keeps_spending_until_the_new_boundary(driver: Driver, old: str, new: str) -> None:
    money = Money(driver, reset_every=old)
    money.settle(money.held(30), 30)
    ends = {"NEVER": None, "DAY": 1, "WEEK": 4, "MONTH": 31}[new]  # days from Thursday, 2026-01-01
    expected = None if ends is None else time_text(driver.wall_ms + ends * DAY_MS)
    assert money.change(reset_every=new)["resetsAt"] == expected
    assert money.sums() == (30, 0, 70)
    driver.apply(advance_ms=(ends or 60) * DAY_MS - 1)
    assert money.sums()[0] == 30
    driver.apply(advance_ms=1)
    assert money.sums()[0] == (30 if ends is None else 0)


def test_soft_limit_change_ignores_the_previous_period(driver: Driver, unswept: None) -> None:
    money = Money(driver, soft_limit_minor="50", reset_every="DAY")
    money.settle(money.held(40), 40)
    driver.apply(advance_ms=DAY_MS)
    money.change(soft_limit_minor="30")
    assert "soft-limit-reached" not in money.types()


# ---------------------------------------------------------------------- queries


def test_get_shows_a_bounded_number_of_reservations(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(budget_handlers, "OPEN_SHOWN_MAX", 3)
    monkeypatch.setattr(budget_handlers, "ENDED_SHOWN_MAX", 2)
    money = Money(driver)
    ended = [money.held(1) for _ in range(3)]
    for one in ended:
        money.settle(one, 1)
    released = [money.held(1, settle_by=time_text(driver.wall_ms + 5)) for _ in range(2)]
    driver.apply(advance_ms=5)
    active = [money.held(1) for _ in range(2)]
    shown = [(one["id"], one["state"]) for one in money.view()["reservations"]]
    assert shown == [
        (active[1], "ACTIVE"),
        (active[0], "ACTIVE"),
        (released[1], "RELEASED"),
        (ended[2], "SETTLED"),
        (ended[1], "SETTLED"),
    ]


def test_list_omits_reservations(driver: Driver) -> None:
    money = Money(driver)
    money.held(1)
    (row,) = driver.ask("budgets.list")["budgets"]
    view = money.view()
    assert view.pop("reservations")
    assert row == view


@pytest.mark.usefixtures("unswept")
def test_released_reservation_is_shown_for_exactly_a_day(driver: Driver) -> None:
    money = Money(driver)
    money.held(1, settle_by=time_text(driver.wall_ms + 5))
    driver.advance(5)
    money.held(1)  # triggers the release
    driver.apply(advance_ms=reservations.RELEASED_RETENTION_MS - 1)
    assert [one["state"] for one in money.view()["reservations"]] == ["ACTIVE", "RELEASED"]
    driver.apply(advance_ms=1)
    assert [one["state"] for one in money.view()["reservations"]] == ["ACTIVE"]
    assert len(driver.first.store.rows(RESERVATIONS)) == 2, "test setup: it must not be swept yet"


def test_reservation_without_a_deadline_is_stale_after_an_hour(driver: Driver) -> None:
    money = Money(driver)
    money.held(1)
    money.held(1, settle_by=time_text(driver.wall_ms + 10 * DAY_MS))
    driver.apply(advance_ms=budget_handlers.STALE_MS - 1)
    assert [one["stale"] for one in money.view()["reservations"]] == [False, False]
    driver.apply(advance_ms=1)
    assert [one["stale"] for one in money.view()["reservations"]] == [False, True]


# ---------------------------------------------------------------------- moving money


def test_a_full_space_settles_and_voids(driver: Driver) -> None:
    money = Money(driver)
    one, two = money.held(10), money.held(10)
    driver.do("spaces.change", space_id=driver.space, settings={"maxRecords": 1})
    assert money.reserve(1).code == "RESOURCE_EXHAUSTED"
    assert money.settle(one, 4).status == 200
    assert money.void(two).status == 200


def test_operations_require_their_permission(driver: Driver) -> None:
    money = Money(driver)
    held = money.held(10)
    boss, reader = driver.key("boss", "resource_config"), driver.key("reader", "read")
    for actor in (boss, reader):
        assert money.reserve(1, actor=actor).code == "FORBIDDEN"
        assert money.settle(held, 1, actor=actor).code == "FORBIDDEN"
        assert money.void(held, actor=actor).code == "FORBIDDEN"
    assert driver.ask("budgets.get", budget_id=money.budget, actor=reader).status == 200
    assert driver.ask("budgets.list", actor=boss).code == "FORBIDDEN"
    assert driver.do("budgets.change", budget_id=money.budget, limit_minor="9", actor=reader).code == "FORBIDDEN"


@pytest.mark.parametrize("settle_by", ["2025-12-31T23:59:59Z", "2026-01-01T00:00:00Z"])
def test_rejects_a_settle_by_in_the_past(driver: Driver, settle_by: str) -> None:
    refused = Money(driver).reserve(1, settle_by=settle_by)
    assert refused.code == "VALIDATION_FAILED"
    assert refused.message.startswith("settleBy: ")
