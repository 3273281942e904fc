"""Acquiring units: retries, waiters of other wait queues, and acquire requests that wait."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.primitives.pools.state import SIGNAL_MS
from tests.statemachine.support.driver import Driver, Result


@pytest.fixture
def run(driver: Driver) -> str:
    return str(driver.do("scopes.create")["id"])


@pytest.fixture
def pool(driver: Driver) -> str:
    return str(driver.do("permits.create", name="slots", units=1)["id"])


def acquire(driver: Driver, pool: str, run: str, **more: Any) -> Result:
    more = {"holder": "ann", "holder_session": "s1", **more}
    return driver.do("permits.acquire", permit_id=pool, scope_id=run, **more)


def wait(driver: Driver, pool: str, run: str) -> Result:
    return driver.do("permits.wait", permit_id=pool, scope_id=run, units=1, holder="bob")


def test_retry_returns_the_same_grant(driver: Driver, run: str, pool: str) -> None:
    keyed = ("K", b"fingerprint")
    first = acquire(driver, pool, run, idempotency=keyed)
    again = acquire(driver, pool, run, idempotency=keyed)
    assert (again.replayed, again.body) == (True, first.body)
    assert acquire(driver, pool, run, idempotency=("L", b"fingerprint")).code == "CAPACITY_UNAVAILABLE"
    driver.do("grants.release", grant_id=first["grantId"], token=first["token"])
    assert acquire(driver, pool, run, idempotency=("L", b"fingerprint")).status == 201, (
        "the error response was not stored"
    )


def test_rejects_a_waiter_of_another_pool_run_or_primitive(driver: Driver, run: str, pool: str) -> None:
    signalled = wait(driver, pool, run)
    assert signalled["state"] == "SIGNALED"
    place = {"waiter_id": signalled["waiterId"]}
    other_pool = str(driver.do("permits.create", name="other", units=1)["id"])
    other_run = str(driver.do("scopes.create")["id"])
    assert acquire(driver, other_pool, run, **place).code == "CAPACITY_UNAVAILABLE"
    assert acquire(driver, pool, other_run, **place).code == "CAPACITY_UNAVAILABLE"
    allowance = driver.do("allowances.create", name="quota", units_limit=1, window_seconds=60)["id"]
    in_quota = [
        driver.do("allowances.wait", allowance_id=allowance, scope_id=run, units=1, holder="ann", ttl_seconds=60)
        for _ in range(2)
    ][-1]
    assert acquire(driver, pool, run, waiter_id=in_quota["waiterId"]).code == "CAPACITY_UNAVAILABLE"
    assert acquire(driver, pool, run, **place).status == 201


def test_ended_run_error_precedes_the_waiter_check(driver: Driver, run: str, pool: str) -> None:
    signalled = wait(driver, pool, run)
    driver.do("scopes.complete", scope_id=run)
    assert acquire(driver, pool, run, waiter_id=signalled["waiterId"]).code == "SCOPE_CANCELLED"


def test_acquire_with_a_waiter_id_does_not_wait(driver: Driver, run: str, pool: str) -> None:
    acquire(driver, pool, run, lease_seconds=3600)
    waiting = wait(driver, pool, run)
    refused = acquire(driver, pool, run, waiter_id=waiting["waiterId"], wait_ms=30_000)
    assert refused.code == "CAPACITY_UNAVAILABLE"


def test_timed_out_waiter_gets_no_grant(driver: Driver, run: str, pool: str) -> None:
    held = acquire(driver, pool, run, lease_seconds=3600)
    waiting = acquire(driver, pool, run, wait_ms=1)
    driver.apply(advance_ms=1)
    assert driver.ask("permits.get", permit_id=pool)["waiting"] == 0
    driver.do("grants.release", grant_id=held["grantId"], token=held["token"])
    assert driver.resume(waiting).code == "CAPACITY_UNAVAILABLE"


def test_a_wait_is_clamped_to_thirty_seconds(driver: Driver, run: str, pool: str) -> None:
    acquire(driver, pool, run, lease_seconds=3600)
    acquire(driver, pool, run, wait_ms=10**15)
    driver.apply(advance_ms=29_999)
    assert driver.ask("permits.get", permit_id=pool)["waiting"] == 1
    driver.apply(advance_ms=1)
    assert driver.ask("permits.get", permit_id=pool)["waiting"] == 0


def test_uncollected_units_pass_to_the_next_waiter(driver: Driver, run: str, pool: str) -> None:
    """The signaled waiter never collects its units, because the node that held its request has died."""
    held = acquire(driver, pool, run, lease_seconds=3600)
    keyed = ("K", b"fingerprint")
    waiting = acquire(driver, pool, run, wait_ms=30_000, idempotency=keyed)
    behind = wait(driver, pool, run)
    driver.do("grants.release", grant_id=held["grantId"], token=held["token"])
    driver.apply(advance_ms=SIGNAL_MS)
    assert driver.ask("permit-waiters.get", waiter_id=behind["waiterId"])["state"] == "SIGNALED"
    assert driver.resume(waiting).code == "CAPACITY_UNAVAILABLE"
    again = acquire(driver, pool, run, wait_ms=30_000, idempotency=keyed)
    assert (again.status, again.replayed) == (202, False), "its idempotency key can be reused"


def test_events_and_lists_show_no_token(driver: Driver, run: str, pool: str) -> None:
    grant = acquire(driver, pool, run)
    wait(driver, pool, run)
    driver.do("grants.release", grant_id=grant["grantId"], token=grant["token"])
    secret = grant["token"].rpartition(".")[2]
    for query in ("events.list", "permits.list"):
        assert secret not in str(driver.ask(query).body)
