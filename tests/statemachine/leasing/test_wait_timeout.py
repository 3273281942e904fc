"""A retry with the same idempotency key resumes its wait queue position until the TTL expires."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.idempotency import state as idempotency
from runstate_statemachine.idempotency.state import RESPONSES, RETENTION_MIN_MS, RETENTION_MS
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.result import Result

HOUR_S = 3600
BOB = ("bob", b"1" * 32)


@pytest.fixture
def contested(driver: Driver) -> dict[str, Any]:
    """A key that ann holds for longer than the normal retention of an idempotency record."""
    claim = {"key": "db", "scope_id": driver.do("runs.join", name="deploy")["id"]}
    driver.do("claims.acquire", holder="ann", holder_session="1", lease_seconds=HOUR_S, **claim)
    return claim


def wait(driver: Driver, contested: dict[str, Any], **more: Any) -> Result:
    return driver.do(
        "claims.acquire", holder="bob", holder_session="1", wait_ms=1, ttl_seconds=HOUR_S, idempotency=BOB, **contested
    )


def test_retry_resumes_the_waiter_after_normal_retention(driver: Driver, contested: dict[str, Any]) -> None:
    place = wait(driver, contested)
    driver.advance(2 * RETENTION_MS)
    again = wait(driver, contested)
    assert (again.status, again.replayed, again["waiterId"]) == (202, True, place["waiterId"])


def test_response_of_a_live_waiter_is_not_evicted(
    driver: Driver, contested: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    place = wait(driver, contested)
    monkeypatch.setattr(idempotency, "BYTES_MAX", 1_200)
    for number in range(5):
        driver.advance(RETENTION_MIN_MS)
        assert driver.do("scopes.create", idempotency=(f"{number}", b"2" * 32)).status == 201
    again = wait(driver, contested)
    assert (again.status, again["waiterId"]) == (202, place["waiterId"])


def test_response_of_a_quota_waiter_has_normal_retention(driver: Driver) -> None:
    """A quota reports a waiter's outcome by waiter ID, so the record is not needed."""
    quota = driver.do("allowances.create", name="api", units_limit=1, window_seconds=HOUR_S)["id"]
    ask = {"allowance_id": quota, "scope_id": driver.do("scopes.create")["id"], "units": 1, "ttl_seconds": 60}
    assert driver.do("allowances.wait", holder="ann", **ask).status == 201
    assert driver.do("allowances.wait", holder="bob", wait_ms=1, idempotency=BOB, **ask).status == 202
    driver.advance(RETENTION_MS)
    driver.settle_due()
    assert not list(driver.first.store.rows(RESPONSES).all())
