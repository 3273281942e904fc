"""Standalone pool waiters: their timeouts and reported states."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.core.declarations import QUERIES
from runstate_statemachine.leasing.waiter_outcomes import RETENTION_MS
from tests.statemachine.support.driver import Driver, Result


@pytest.fixture
def run(driver: Driver) -> str:
    return str(driver.do("scopes.create")["id"])


@pytest.fixture
def pool(driver: Driver, run: str) -> str:
    """A pool whose only unit is held."""
    pool = str(driver.do("permits.create", name="slots", units=1)["id"])
    taken = driver.do(
        "permits.acquire", permit_id=pool, scope_id=run, holder="ann", holder_session="s1", lease_seconds=3600
    )
    assert taken.status == 201
    return pool


def wait(driver: Driver, pool: str, run: str, **more: Any) -> Result:
    return driver.do("permits.wait", **{"permit_id": pool, "scope_id": run, "units": 1, "holder": "bob", **more})


def seen(driver: Driver, waiter: Result) -> Result:
    return driver.ask("permit-waiters.get", waiter_id=waiter["waiterId"])


def test_waiter_expires_after_its_ttl(driver: Driver, run: str, pool: str) -> None:
    short, long = wait(driver, pool, run, ttl_seconds=5), wait(driver, pool, run)
    driver.apply(advance_ms=4_999)
    assert (seen(driver, short)["state"], seen(driver, long)["position"]) == ("WAITING", 2)
    driver.apply(advance_ms=1)
    assert (seen(driver, short)["state"], seen(driver, long)["position"]) == ("EXPIRED", 1)
    driver.apply(advance_ms=3_594_999)
    assert seen(driver, long)["state"] != "EXPIRED"
    driver.apply(advance_ms=1)
    assert seen(driver, short)["state"] == "EXPIRED"


def test_retry_returns_the_same_waiter(driver: Driver, run: str, pool: str) -> None:
    first, again = (wait(driver, pool, run, idempotency=("K", b"fingerprint")) for _ in range(2))
    assert (again.replayed, again.body) == (True, first.body)
    assert driver.ask("permits.get", permit_id=pool)["waiting"] == 1


def test_waiter_outcome_is_kept_for_an_hour(driver: Driver, run: str, pool: str) -> None:
    waiter = wait(driver, pool, run)
    driver.do("permit-waiters.cancel", waiter_id=waiter["waiterId"])
    driver.apply(advance_ms=RETENTION_MS - 1)
    assert seen(driver, waiter)["state"] == "CANCELLED"
    driver.apply(advance_ms=1)
    assert seen(driver, waiter).code == "NOT_FOUND"
    assert driver.do("permit-waiters.cancel", waiter_id=waiter["waiterId"]).code == "NOT_FOUND"


def test_waiter_of_another_space_or_primitive_is_not_found(driver: Driver, run: str, pool: str) -> None:
    waiter = wait(driver, pool, run)
    other = driver.new_space("other")
    actor = driver.key("other", "work", space=other)
    assert driver.ask("permit-waiters.get", waiter_id=waiter["waiterId"], space=other, actor=actor).status == 404
    assert driver.do("permit-waiters.cancel", waiter_id=waiter["waiterId"], space=other, actor=actor).status == 404
    driver.do("claims.acquire", scope_id=run, key="k", holder="ann", holder_session="s1")
    claim = driver.do("claims.acquire", scope_id=run, key="k", holder="bob", holder_session="s1", wait_ms=30_000)
    assert seen(driver, claim).code == "NOT_FOUND"
    assert driver.do("permit-waiters.cancel", waiter_id=claim["waiterId"]).code == "NOT_FOUND"
    assert driver.resume(claim).status == 202, "it is still in its own wait queue"


def test_cancel_works_in_an_ended_run_and_a_full_space(driver: Driver) -> None:
    driver.space = driver.new_space("small", max_records=5)  # the key, the run, the pool, two waiters
    driver.actor = driver.key("small", "work", "resource_config", "read")
    run = str(driver.do("scopes.create")["id"])
    pool = str(driver.do("permits.create", name="slots", units=1)["id"])
    signalled, waiting = wait(driver, pool, run), wait(driver, pool, run)
    assert wait(driver, pool, run).code == "RESOURCE_EXHAUSTED"
    cancelled = driver.do("permit-waiters.cancel", waiter_id=signalled["waiterId"])
    assert cancelled["state"] == "CANCELLED"
    assert seen(driver, waiting)["state"] == "SIGNALED"
    driver.do("scopes.cancel", scope_id=run)
    assert driver.do("permit-waiters.cancel", waiter_id=waiting["waiterId"])["state"] == "CANCELLED"
    assert driver.ask("permits.get", permit_id=pool)["unitsAvailable"] == 1


def test_long_poll_watches_the_waiter_and_its_run(driver: Driver, run: str, pool: str) -> None:
    declared = QUERIES["permit-waiters.get"]
    waiter = wait(driver, pool, run)
    view = driver.first.view(driver.space, driver.actor)
    request = declared.request(waiter_id=waiter["waiterId"], wait_ms=30_000)  # type: ignore[call-arg]
    assert declared.topics is not None
    assert declared.settled is not None
    assert not declared.settled(declared.handle(view, request))
    assert set(declared.topics(view, request)) == {("waiters", waiter["waiterId"]), ("scopes", run)}
