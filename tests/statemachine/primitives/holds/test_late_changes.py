"""A hold whose budget changes while it waits, or between its expiry and its settlement."""

from __future__ import annotations

from typing import Any

import pytest

from tests.statemachine.support.driver import Driver, Result
from tests.statemachine.support.money import Money

DAY_MS = 86_400_000
RESERVE = {"budgets": [{"name": "llm", "reserve": "0.60"}]}


def acquire(money: Money, requirements: dict[str, Any], **more: Any) -> Result:
    holder = {"scope_id": money.run, "holder": "ann", "holder_session": "s"}
    return money.driver.do("holds.acquire", **holder, requirements=requirements, **more)


def expired_hold(money: Money) -> dict[str, Any]:
    """Return the request that settles a hold at 0.10, after its expiry has charged 0.60."""
    hold = acquire(money, RESERVE, on_expiry="CHARGE")
    money.driver.apply(advance_ms=30_000)
    assert money.sums() == (60, 0, 40)
    return {"hold_id": hold["holdId"], "token": hold["token"], "budgets": [{"name": "llm", "amount": "0.10"}]}


def test_rejected_hold_leaves_the_queue_of_another_resource(driver: Driver) -> None:
    money = Money(driver)
    pool = driver.do("permits.create", name="slots", units=1)["id"]
    slots = {"pools": [{"name": "slots"}]}
    assert acquire(money, slots).status == 201
    waiting = acquire(money, slots | RESERVE, wait_ms=30_000)
    money.settle(money.held(50), 50)
    assert driver.resume(waiting).code == "INSUFFICIENT_BUDGET"
    assert driver.ask("permits.get", permit_id=pool)["waiting"] == 0


def test_an_expired_hold_can_be_settled_after_its_budget_was_deleted(driver: Driver) -> None:
    money = Money(driver)
    request = expired_hold(money)
    assert driver.do("budgets.delete", budget_id=money.budget).status == 200
    assert [driver.do("holds.settle", **request).status for _ in range(2)] == [200, 200]


@pytest.mark.parametrize(("before", "after", "spent"), [("DAY", "NEVER", 30), ("NEVER", "DAY", 40)])
def test_a_correction_refunds_only_a_charge_that_no_reset_has_cleared(
    driver: Driver, before: str, after: str, spent: int
) -> None:
    money = Money(driver, reset_every=before)
    request = expired_hold(money)
    driver.wall_ms += DAY_MS
    money.change(reset_every=after)
    money.settle(money.held(30), 30)
    assert driver.do("holds.settle", **request).status == 200
    assert money.sums()[0] == spent
