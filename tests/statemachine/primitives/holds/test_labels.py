"""A labelled hold, which another client finds and settles."""

from __future__ import annotations

from typing import Any

import pytest

from tests.statemachine.primitives.holds.test_late_changes import DAY_MS, RESERVE, acquire
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.money import Money


def find(driver: Driver, label: str = "resp_1") -> Any:
    return driver.do("holds.find", label=label)["hold"]


@pytest.mark.parametrize("label_at_ms", [0, 60_000], ids=["held", "expired"])
def test_another_client_settles_a_labelled_hold_days_after_its_expiry(driver: Driver, label_at_ms: int) -> None:
    money = Money(driver)
    hold = acquire(money, RESERVE, on_expiry="CHARGE")
    identity = {"hold_id": hold["holdId"], "token": hold["token"]}
    driver.apply(advance_ms=label_at_ms)
    assert driver.do("holds.label", **identity, label="resp_1", note="deep").status == 200
    driver.apply(advance_ms=60_000)
    driver.apply(advance_ms=6 * DAY_MS)
    assert (money.sums(), find(driver, "resp_2")) == ((60, 0, 40), None)
    expected = {"holdId": hold["holdId"], "token": hold["token"], "note": "deep", "quotas": {}, "budgets": ["llm"]}
    assert find(driver) == expected
    assert driver.do("holds.settle", **identity, budgets=[{"name": "llm", "amount": "0.90"}]).status == 200
    assert driver.do("holds.label", **identity, label="resp_1")["state"] == "SETTLED"
    assert (money.sums(), find(driver)) == ((90, 0, 10), None)


def test_a_label_needs_the_token_and_ends_after_a_week(driver: Driver) -> None:
    hold = acquire(Money(driver), RESERVE, on_expiry="CHARGE")
    assert driver.do("holds.label", hold_id=hold["holdId"], token="other", label="resp_1").code == "STALE_CLAIM"
    driver.do("holds.label", hold_id=hold["holdId"], token=hold["token"], label="resp_1")
    driver.apply(advance_ms=60_000)
    driver.apply(advance_ms=7 * DAY_MS)
    assert find(driver) is None
