"""A hold keeps its time for late settlement when its run is purged."""

from __future__ import annotations

import pytest

from runstate_statemachine.primitives.holds.state import EXPIRED, HOLDS, RETENTION_MS
from runstate_statemachine.runs import state as runs
from runstate_statemachine.tenancy.spaces import SPACES
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.money import Money

NEEDS = {"budgets": [{"name": "llm", "reserve": "1"}], "quotas": [{"name": "tokens", "units": 100}]}
USED = {"budgets": [{"name": "llm", "amount": "3"}], "quotas": [{"name": "tokens", "units": 900}]}


def hold_in_purged_run(money: Money, how: str, on_expiry: str = "RELEASE") -> dict[str, str]:
    driver = money.driver
    driver.do("allowances.create", name="tokens", units_limit=1000, window_seconds=3600, mode="SLIDING")
    run = driver.do("scopes.create", parent_id=money.run, name="batch")["id"]
    holder = {"scope_id": run, "holder": "ann", "holder_session": "s"}
    hold = driver.do("holds.acquire", **holder, requirements=NEEDS, on_expiry=on_expiry)
    driver.do("scopes.cancel", scope_id=run)
    if how == "retention":  # during an outage, so that the lease is still live
        driver.wall_ms += runs.RETENTION_MS
    else:
        driver.apply(advance_ms=30_000)
    if how == "request":
        driver.do("purges.create", scope_id=run)
    elif how == "full space":
        driver.do("spaces.change", space_id=driver.space, settings={"maxRecords": 1, "purgeGraceSeconds": 0})
    driver.settle_due()
    assert run not in driver.first.store.rows(runs.RUNS)
    return {"hold_id": hold["holdId"], "token": hold["token"]}


@pytest.mark.parametrize(
    ("how", "on_expiry", "units"),
    [("request", "RELEASE", 900), ("full space", "CHARGE", 900), ("retention", "CHARGE", 800)],
)
def test_settlement_after_a_purge_counts_once_and_for_the_parent(driver, how, on_expiry, units):
    money = Money(driver)
    hold = hold_in_purged_run(money, how, on_expiry)
    driver.advance(RETENTION_MS[EXPIRED] - 40_000)
    assert [driver.do("holds.settle", **hold, **USED).status for _ in range(2)] == [200, 200]
    assert driver.ask("allowances.list")["allowances"][0]["consumed"] == units
    rows = driver.ask("spending.list", budget_id=money.budget, by="run")["spending"]
    assert (money.view()["spent"], [(row["kind"], row["amount"]) for row in rows]) == ("3.00", [("RUN", "3.00")])


def test_settlement_can_be_retried_after_a_purge(driver):
    money = Money(driver)
    holder = {"scope_id": money.run, "holder": "ann", "holder_session": "s"}
    hold = driver.do("holds.acquire", **holder, requirements={"budgets": NEEDS["budgets"]})
    request = {"hold_id": hold["holdId"], "token": hold["token"], "budgets": USED["budgets"]}
    driver.do("holds.settle", **request)
    driver.do("scopes.complete", scope_id=money.run)
    driver.do("purges.create", scope_id=money.run)
    driver.settle_due()
    assert money.run not in driver.first.store.rows(runs.RUNS)
    assert (driver.do("holds.settle", **request).status, money.view()["spent"]) == (200, "3.00")


def test_unsettled_hold_is_deleted_after_its_hour(driver):
    hold_in_purged_run(Money(driver), "request")
    driver.apply(advance_ms=RETENTION_MS[EXPIRED])
    assert not driver.first.store.rows(HOLDS)


def test_hold_is_deleted_with_its_space(driver):
    hold_in_purged_run(Money(driver), "request")
    driver.do("spaces.delete", space_id=driver.space)
    driver.settle_due()
    assert driver.space not in driver.first.store.rows(SPACES)
    assert not driver.first.store.rows(HOLDS)


def test_level_2_deletes_the_hold_with_its_run():
    driver = Driver(feature_level=2)
    hold = hold_in_purged_run(Money(driver), "request")
    assert driver.do("holds.settle", **hold, **USED).code == "STALE_CLAIM"
