"""The holder of a `once` key can retry its report for 15 minutes, however short the TTL is."""

from __future__ import annotations

import pytest

from runstate_statemachine.primitives.once.receipts import RECEIPTS
from runstate_statemachine.primitives.once.state import ONCE
from tests.statemachine.primitives.once.test_handlers import KEY, acquire, complete, fail, get
from tests.statemachine.support.driver import Driver

MINUTE_MS = 60_000


def held_key(driver, ttl_ms=0):
    run = driver.do("scopes.create")["id"]
    return run, acquire(driver, run, ttl_ms=ttl_ms)["token"]


@pytest.mark.parametrize(("level", "code"), [(3, "STALE_CLAIM"), (4, "")])
def test_completion_can_be_retried_after_later_holders(level, code):
    driver = Driver(feature_level=level)
    run, token = held_key(driver)
    steps = [{"completeOnce": {"scopeId": run, "key": KEY, "token": token, "result": 42}}]
    driver.do("calls.end", steps=steps)
    complete(driver, run, acquire(driver, run, "bob", ttl_ms=0)["token"], result=43)
    acquire(driver, run, "cem", ttl_ms=0)
    assert driver.do("calls.end", steps=steps)["steps"][0].get("errorCode", "") == code
    assert complete(driver, run, token, result=42).code == code
    assert get(driver, run)["state"] == "HELD"


def test_only_the_same_report_in_the_same_space_is_a_retry(driver):
    run, token = held_key(driver, ttl_ms=None)
    fail(driver, run, token, max_attempts=1)
    assert acquire(driver, run, "bob", ttl_ms=0)["state"] == "ACQUIRED"
    assert fail(driver, run, token, max_attempts=1).body == {"state": "FAILED", "attempts": 1}
    assert fail(driver, run, token, "other", max_attempts=1).code == "STALE_CLAIM"
    assert complete(driver, run, token).code == "STALE_CLAIM"
    driver.space = driver.new_space("other")
    driver.actor = driver.key("other", "work")
    assert fail(driver, run, token, max_attempts=1).code == "STALE_CLAIM"


def test_retry_period_outlasts_the_record_and_does_not_count_an_outage(driver):
    run, token = held_key(driver)
    complete(driver, run, token, result=42)
    driver.apply(wall_ms=driver.wall_ms + 60 * MINUTE_MS)
    assert not driver.first.store.rows(ONCE)
    assert complete(driver, run, token, result=42, advance_ms=15 * MINUTE_MS - 1)["state"] == "DONE"
    assert complete(driver, run, token, result=42, advance_ms=1).code == "STALE_CLAIM"
    assert not driver.first.store.rows(RECEIPTS)


def test_long_ttl_leaves_no_receipt(driver):
    run, token = held_key(driver, ttl_ms=16 * MINUTE_MS)
    complete(driver, run, token)
    assert acquire(driver, run, advance_ms=16 * MINUTE_MS)["state"] == "ACQUIRED"
    assert not driver.first.store.rows(RECEIPTS)
