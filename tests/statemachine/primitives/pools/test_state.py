"""Mass expiry of grants, deletion of a space with pools, and retention."""

from __future__ import annotations

import pytest

from runstate_statemachine.core.events import events_after
from runstate_statemachine.machine import SWEPT_MAX
from runstate_statemachine.primitives.pools.state import GRANTS, POOLS, RETENTION_MS
from tests.statemachine.support.driver import Driver

GRANTED = 5_000
WAITERS = 500
AT_ONCE = 250


def told(driver: Driver, type_: str) -> int:
    events = events_after(driver.first.store, driver.space)
    return sum(event.type == type_ for event in events)


def acquire(driver: Driver, pool: str, run: str, seconds: int) -> bytes:
    return driver.operation(
        "permits.acquire", permit_id=pool, scope_id=run, holder="ann", holder_session="s1", lease_seconds=seconds
    )


@pytest.mark.slow
def test_mass_expiry_of_grants_takes_bounded_entries() -> None:
    driver = Driver(checked=False, reload_every=1_000)
    run = driver.do("scopes.create")["id"]
    pools = [driver.do("permits.create", name=name, units=GRANTED // 2)["id"] for name in ("one", "two")]
    for pool in pools:
        for _ in range(0, GRANTED // 2, AT_ONCE):
            driver.apply([acquire(driver, pool, run, 60)] * AT_ONCE)
    waits = [
        driver.operation("permits.wait", permit_id=pools[0], scope_id=run, units=5, holder="bob", ttl_seconds=3600)
    ] * AT_ONCE
    waiters = [waiter for _ in range(0, WAITERS, AT_ONCE) for waiter in driver.apply(waits)]
    (live,) = driver.apply([acquire(driver, driver.do("permits.create", name="live", units=1)["id"], run, 3600)])
    assert len(driver.first.store.rows(GRANTS)) == GRANTED + 1

    driver.advance(60_000)
    (renewal,) = driver.apply([driver.operation("grants.renew", grant_id=live["grantId"], token=live["token"])])
    assert renewal.status == 200, "no waiter needs them"
    for pool in pools:
        seen = driver.ask("permits.get", permit_id=pool)
        assert (seen["unitsInUse"], seen["grantCount"]) == (0, 0), "a reader sees the leases as expired"
    lapsed, signalled, turns = told(driver, "grant.lapsed"), told(driver, "permit.waiter-signaled"), 1
    assert lapsed == SWEPT_MAX
    while driver.first.due_lease_ms is not None and driver.first.due_lease_ms <= driver.lease_ms:
        driver.apply()
        turns += 1
        more, woken = told(driver, "grant.lapsed"), told(driver, "permit.waiter-signaled")
        assert more - lapsed <= SWEPT_MAX
        assert woken - signalled <= SWEPT_MAX
        assert len(driver.applied.touched) <= 4 * SWEPT_MAX
        lapsed, signalled = more, woken
    assert lapsed == GRANTED
    assert turns == -(-GRANTED // SWEPT_MAX)
    # Every five freed units woke exactly one waiter, in FIFO order.
    assert signalled == WAITERS
    states = [
        driver.ask("permit-waiters.get", waiter_id=waiter["waiterId"])["state"] for waiter in waiters[:: AT_ONCE // 5]
    ]
    assert set(states) == {"SIGNALED"}


def test_ended_grants_are_purged_without_losing_units() -> None:
    driver = Driver()
    run = driver.do("scopes.create")["id"]
    pool = driver.do("permits.create", name="slots", units=3)["id"]
    driver.apply([acquire(driver, pool, run, 5)] * 3)
    driver.apply(advance_ms=5_000)
    assert len(driver.first.store.rows(GRANTS)) == 3
    driver.apply(advance_ms=RETENTION_MS - 1)
    assert len(driver.first.store.rows(GRANTS)) == 3
    driver.apply(advance_ms=1)
    assert len(driver.first.store.rows(GRANTS)) == 0
    assert driver.ask("permits.get", permit_id=pool)["unitsAvailable"] == 3


def test_space_deletion_removes_pools_and_grants() -> None:
    driver = Driver()
    space = driver.new_space("doomed")
    actor = driver.key("doomed", "work", "read", "resource_config", space=space)
    run = driver.do("scopes.create", space=space, actor=actor)["id"]
    pool = driver.do("permits.create", name="slots", units=1, space=space, actor=actor)["id"]
    held = {"permit_id": pool, "scope_id": run, "holder": "ann", "space": space, "actor": actor}
    driver.do("permits.acquire", holder_session="s1", **held)
    driver.do("permits.wait", units=1, **held)
    kept = driver.do("permits.create", name="slots", units=1)["id"]
    driver.do("spaces.delete", space_id=space)
    for _ in range(4):
        driver.apply(advance_ms=1)
    store = driver.first.store
    assert [pool.id for pool in store.rows(POOLS).all()] == [kept]
    assert len(store.rows(GRANTS)) == 0
    assert space not in store.usage
