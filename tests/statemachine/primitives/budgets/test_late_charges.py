"""Finished work is charged exactly once, whatever rejects new work at that time."""

from __future__ import annotations

import pytest

from runstate_statemachine.idempotency import state as idempotency
from runstate_statemachine.primitives.budgets import reservations
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL
from runstate_statemachine.schema.types import time_text
from runstate_statemachine.tenancy import organizations
from tests.statemachine.support.driver import Driver, Result
from tests.statemachine.support.money import Money


def charge(money: Money, amount: str = "0.0004", key: str = "k", **more) -> Result:
    given = {"budget_id": money.budget, "scope_id": money.run, "holder": "ann", "work_key": key, **more}
    return money.driver.do("budgets.charge", amount=amount, **given)


def purge(driver: Driver, run: str) -> None:
    driver.do("scopes.complete", scope_id=run)
    driver.do("purges.create", scope_id=run)
    driver.settle_due()


def by_run(money: Money) -> list[tuple[str, str]]:
    rows = money.driver.ask("spending.list", budget_id=money.budget, by="run")["spending"]
    return [(row["kind"], row["amount"]) for row in rows]


@pytest.mark.parametrize(
    "code",
    ["RESOURCE_EXHAUSTED", "OPERATIONS_EXHAUSTED", "SERVICE_RATE_LIMITED", "INSUFFICIENT_BUDGET", "SCOPE_CANCELLED"],
)
def test_every_kind_of_charge_succeeds_while_new_work_is_rejected(driver, monkeypatch, code):
    money = Money(driver)
    holder = {"scope_id": money.run, "holder": "ann", "holder_session": "s"}
    needs = {"budgets": [{"name": "llm", "reserve": "0.10"}]}
    holds = [driver.do("holds.acquire", **holder, requirements=needs) for _ in range(2)]
    held = money.held(10, idempotency=("first", b"f"))
    if code == "RESOURCE_EXHAUSTED":
        driver.do("spaces.change", space_id=driver.space, settings={"maxRecords": 1})
    elif code == "OPERATIONS_EXHAUSTED":
        driver.do("organizations.change", organization_id=organizations.DEFAULT, plan={"operationsPerMonth": 1})
    elif code == "SERVICE_RATE_LIMITED":
        monkeypatch.setattr(idempotency, "BYTES_MAX", 1)
        monkeypatch.setattr(idempotency, "SPACE_SHARE", 1 << 60)
    elif code == "INSUFFICIENT_BUDGET":
        money.held(70)
    else:
        driver.do("scopes.cancel", scope_id=money.run)
    assert money.reserve(1, idempotency=("new", b"f")).code == code

    used = [{"name": "llm", "amount": "1"}]
    alone, stacked = ({"holdId": hold["holdId"], "token": hold["token"], "budgets": used} for hold in holds)
    for _ in range(2):
        assert money.settle(held, 100, final=True, idempotency=("a", b"f")).status == 200
        assert driver.do("holds.settle", **alone, idempotency=("b", b"f")).status == 200
        assert "settleHold" in driver.do("calls.end", steps=[{"settleHold": stacked}])["steps"][0]
        assert charge(money, idempotency=("c", b"f"))["charged"] == "0.0004"
    assert money.view()["spent"] == "3.0004"


def test_direct_charge_counts_for_the_nearest_run_that_is_left(driver):
    money = Money(driver)
    child = driver.do("scopes.create", parent_id=money.run, name="batch")["id"]
    leaf = driver.do("scopes.create", parent_id=child)["id"]
    purge(driver, child)
    charge(money, scope_id=leaf)
    assert by_run(money) == [("RUN", "0.0004")]
    purge(driver, money.run)
    charge(money, key="second", scope_id=leaf)
    assert by_run(money) == [("PURGED_RUNS", "0.0008")]


def test_direct_charge_never_counts_for_a_run_of_another_space(driver):
    money, other = Money(driver), driver.new_space("other")
    foreign = driver.do("scopes.create", space=other, actor=driver.key("worker", "work", space=other))["id"]
    charge(money, scope_id=foreign)
    assert by_run(money) == [("PURGED_RUNS", "0.0004")]


def test_direct_charge_is_recognized_a_day_after_its_run_was_purged(driver):
    money = Money(driver)
    first = charge(money)
    purge(driver, money.run)
    driver.advance(86_400_000)
    assert (charge(money).body, charge(money, "2").code) == (first.body, "IDEMPOTENCY_CONFLICT")
    assert money.view()["spent"] == "0.0004"


@pytest.mark.parametrize(("level", "code"), [(2, "NOT_FOUND"), (3, ""), (FEATURE_LEVEL, "")])
def test_settled_reservations_do_not_evict_an_expired_one(monkeypatch, level, code):
    monkeypatch.setattr(reservations, "ENDED_MAX", 2)
    money = Money(Driver(feature_level=level))
    expired = money.held(1, settle_by=time_text(money.driver.wall_ms + 1))
    money.driver.apply(advance_ms=1)
    for _ in range(2):
        money.settle(money.held(1), 1)
    assert money.settle(expired, 5, final=True).code == code
