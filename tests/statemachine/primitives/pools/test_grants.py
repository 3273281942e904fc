"""Grants: the pool's limit, FIFO order, and the functions through which other primitives hold units."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.core.context import Context
from runstate_statemachine.core.events import events_after
from runstate_statemachine.leasing import leases, wait_queue
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.pools.state import GRANTS, HELD, LAPSED, POOLS, RELEASED, SIGNAL_MS, Grant, Pool
from runstate_statemachine.tenancy.organizations import DEFAULT, ORGANIZATIONS
from tests.statemachine.support.driver import WALL_START_MS, Driver, Result


@pytest.fixture
def run(driver: Driver) -> str:
    return str(driver.do("scopes.create")["id"])


def pool_of(driver: Driver, units: int, name: str = "slots") -> str:
    return str(driver.do("permits.create", name=name, units=units)["id"])


def acquire(driver: Driver, pool: str, run: str, holder: str = "ann", **more: Any) -> Result:
    return driver.do("permits.acquire", permit_id=pool, scope_id=run, holder=holder, holder_session="s1", **more)


def wait(driver: Driver, pool: str, run: str, units: int = 1, holder: str = "bob", **more: Any) -> Result:
    return driver.do("permits.wait", permit_id=pool, scope_id=run, units=units, holder=holder, **more)


def release(driver: Driver, grant: Result, **more: Any) -> Result:
    return driver.do("grants.release", grant_id=grant["grantId"], token=grant["token"], **more)


def state(driver: Driver, waiter: Result) -> str:
    return str(driver.ask("permit-waiters.get", waiter_id=waiter["waiterId"])["state"])


def told(driver: Driver, type_: str) -> list[str]:
    events = events_after(driver.first.store, driver.space)
    return [event.payload.decode() for event in events if event.type == type_]


def signals(driver: Driver) -> int:
    return len(told(driver, "permit.waiter-signaled"))


# ---------------------------------------------------------------------- wakeups


def test_release_wakes_exactly_one_of_many_waiters() -> None:
    driver = Driver(checked=False, reload_every=10)
    run = str(driver.do("scopes.create")["id"])
    pool = pool_of(driver, 1)
    held = acquire(driver, pool, run, lease_seconds=3600)
    waits = [driver.operation("permits.wait", permit_id=pool, scope_id=run, units=1, holder="w") for _ in range(1_000)]
    waiters = [waiter for start in range(0, 1_000, 250) for waiter in driver.apply(waits[start : start + 250])]
    assert signals(driver) == 0
    for number in range(20):
        release(driver, held)
        waiting = [topic for topic in driver.applied.touched if topic[0] == wait_queue.WAITERS.name]
        touched = [topic for topic in waiting if topic[1] != pool]  # for watchers of the whole wait queue
        assert touched == [wait_queue.topic(waiters[number]["waiterId"])], "one topic, so that one poll wakes"
        assert signals(driver) == number + 1
        held = acquire(driver, pool, run, waiter_id=waiters[number]["waiterId"], lease_seconds=3600)
    assert driver.ask("permits.get", permit_id=pool)["waiting"] == 980


def test_many_waiters_are_signaled_in_bounded_steps() -> None:
    driver = Driver(checked=False, reload_every=10)
    run = str(driver.do("scopes.create")["id"])
    pool = pool_of(driver, 1_000)
    held = acquire(driver, pool, run, units=1_000)
    waits = [driver.operation("permits.wait", permit_id=pool, scope_id=run, units=1, holder="w") for _ in range(1_000)]
    waiters = [waiter for start in range(0, 1_000, 250) for waiter in driver.apply(waits[start : start + 250])]
    release(driver, held)
    first = signals(driver)
    assert 100 < first < 600
    assert driver.first.due_lease_ms == driver.lease_ms + 1, "the leader continues immediately"
    assert acquire(driver, pool, run).code == "CAPACITY_UNAVAILABLE", (
        "no request overtakes the waiters yet to be signaled"
    )
    for _ in range(12):
        driver.apply(advance_ms=1)
    assert signals(driver) == 1_000
    assert [state(driver, waiter) for waiter in waiters] == ["SIGNALED"] * 1_000
    assert driver.ask("permits.get", permit_id=pool)["unitsAvailable"] == 0


@pytest.mark.slow
def test_shrinking_cancels_oversized_waiters_in_bounded_steps() -> None:
    driver = Driver(checked=False, reload_every=10)
    run = str(driver.do("scopes.create")["id"])
    pool = pool_of(driver, 3)
    acquire(driver, pool, run, units=3, lease_seconds=3600)
    waits = [driver.operation("permits.wait", permit_id=pool, scope_id=run, units=3, holder="w") for _ in range(1_000)]
    waiters = [waiter for start in range(0, 1_000, 250) for waiter in driver.apply(waits[start : start + 250])]
    last = wait(driver, pool, run)
    driver.do("permits.resize", permit_id=pool, units=2)
    assert 100 < [state(driver, waiter) for waiter in waiters].count("CANCELLED") < 1_000
    for _ in range(12):
        driver.apply(advance_ms=1)
    assert [state(driver, waiter) for waiter in waiters] == ["CANCELLED"] * 1_000
    assert driver.ask("permit-waiters.get", waiter_id=last["waiterId"])["position"] == 1


def test_signals_awaiting_withdrawal_cannot_exceed_the_new_size() -> None:
    """Many signals are withdrawn in steps. Those not yet withdrawn cannot exceed the new size."""
    driver = Driver(checked=False, reload_every=10)
    run = str(driver.do("scopes.create")["id"])
    pool = pool_of(driver, 750)
    waits = [driver.operation("permits.wait", permit_id=pool, scope_id=run, units=1, holder="w") for _ in range(750)]
    waiters = [waiter for start in range(0, 750, 250) for waiter in driver.apply(waits[start : start + 250])]
    assert {waiter["state"] for waiter in waiters} == {"SIGNALED"}
    driver.do("permits.resize", permit_id=pool, units=1)
    assert state(driver, waiters[1]) == "SIGNALED", "not processed yet"
    assert acquire(driver, pool, run, waiter_id=waiters[1]["waiterId"]).status == 201
    assert acquire(driver, pool, run, waiter_id=waiters[0]["waiterId"]).code == "CAPACITY_UNAVAILABLE"
    for _ in range(20):
        driver.apply(advance_ms=1)
    states = [state(driver, waiter) for waiter in waiters]
    assert (states[0], states[1], set(states[2:])) == ("WAITING", "ACQUIRED", {"WAITING"})


def test_many_cancelled_waiters_do_not_block_the_next(driver: Driver) -> None:
    """Many waiters after a signaled one leave, the first of them last. The next waiter must then be signaled."""
    run, other = (str(driver.do("scopes.create")["id"]) for _ in range(2))
    pool = pool_of(driver, 3)
    held = acquire(driver, pool, run, units=3, lease_seconds=3600)
    first = wait(driver, pool, run, holder="first")
    gone = [
        driver.operation("permits.wait", permit_id=pool, scope_id=other, units=1, holder="gone")
        for _ in range(wait_queue.PASSED_MAX + 10)
    ]
    driver.apply(gone)
    last = wait(driver, pool, run, holder="last")
    # In one entry, their run ends and the units are freed before any waiter is cleaned up.
    driver.apply(
        [
            driver.operation("scopes.cancel", scope_id=other),
            driver.operation("grants.release", grant_id=held["grantId"], token=held["token"]),
        ]
    )
    assert state(driver, first) == "SIGNALED"
    driver.settle_due()
    driver.apply(advance_ms=1)
    driver.apply(advance_ms=1)
    assert state(driver, last) == "SIGNALED"


def test_newcomer_gets_spare_units_if_all_waiters_are_signaled(driver: Driver, run: str) -> None:
    pool = pool_of(driver, 3)
    signalled = wait(driver, pool, run, units=2)
    assert state(driver, signalled) == "SIGNALED"
    newcomer = acquire(driver, pool, run)
    assert newcomer.status == 201
    assert acquire(driver, pool, run).code == "CAPACITY_UNAVAILABLE"
    waiting = wait(driver, pool, run)
    release(driver, newcomer)
    assert state(driver, waiting) == "SIGNALED"
    assert acquire(driver, pool, run).code == "CAPACITY_UNAVAILABLE"


def test_large_request_is_not_starved_by_small_ones(driver: Driver, run: str) -> None:
    pool = pool_of(driver, 4)
    held = [acquire(driver, pool, run, lease_seconds=3600) for _ in range(4)]
    all_ = wait(driver, pool, run, units=4, holder="all")
    for grant in held:
        assert state(driver, all_) == "WAITING"
        assert acquire(driver, pool, run, holder="stream").code == "CAPACITY_UNAVAILABLE"
        wait(driver, pool, run, holder="stream")
        release(driver, grant)
    assert state(driver, all_) == "SIGNALED"
    assert signals(driver) == 1


def test_expiry_wakes_the_next_waiter_in_the_same_entry(driver: Driver, run: str) -> None:
    pool = pool_of(driver, 1)
    acquire(driver, pool, run, lease_seconds=5)
    waiter = wait(driver, pool, run)
    driver.apply(advance_ms=4_999)
    assert state(driver, waiter) == "WAITING"
    driver.apply(advance_ms=1)
    assert state(driver, waiter) == "SIGNALED"
    assert wait_queue.topic(waiter["waiterId"]) in driver.applied.touched


def test_a_poll_for_a_waiter_ends_when_its_run_does(driver: Driver, run: str) -> None:
    pool = pool_of(driver, 1)
    acquire(driver, pool, run, lease_seconds=3600)
    waiter = wait(driver, pool, run)
    driver.do("scopes.cancel", scope_id=run)
    assert ("scopes", run) in driver.applied.touched
    assert state(driver, waiter) == "CANCELLED"


# ---------------------------------------------------------------------- effective state before the sweep


def lapse_unswept(driver: Driver, pool: str, run: str, count: int, seconds: int) -> None:
    made = [
        driver.operation(
            "permits.acquire",
            permit_id=pool,
            scope_id=run,
            holder="h",
            holder_session="s1",
            lease_seconds=seconds,
        )
        for _ in range(count)
    ]
    for start in range(0, count, 200):
        driver.apply(made[start : start + 200])


def test_expired_units_are_free_before_the_sweep() -> None:
    driver = Driver(checked=False, reload_every=5)
    run = str(driver.do("scopes.create")["id"])
    busy, quiet = pool_of(driver, 600, "busy"), pool_of(driver, 2, "quiet")
    lapse_unswept(driver, busy, run, 600, 5)  # at this very moment
    lapse_unswept(driver, quiet, run, 2, 5)
    driver.advance(5_000)
    # The other pool uses up this entry's sweep.
    results = driver.apply(
        [driver.operation("permits.acquire", permit_id=quiet, scope_id=run, units=2, holder="new", holder_session="s1")]
    )
    assert results[0].status == 201
    seen = driver.ask("permits.get", permit_id=busy)
    assert (seen["unitsInUse"], seen["unitsAvailable"], seen["grants"]) == (0, 600, [])
    assert sum(grant.state == HELD for grant in driver.first.store.rows(GRANTS).all()) > 300
    driver.settle_due()
    assert len(told(driver, "grant.lapsed")) == 602


def test_new_waiter_gets_expired_units_before_the_sweep() -> None:
    driver = Driver(checked=False, reload_every=5)
    run = str(driver.do("scopes.create")["id"])
    busy, quiet = pool_of(driver, 600, "busy"), pool_of(driver, 2, "quiet")
    lapse_unswept(driver, busy, run, 600, 4)
    lapse_unswept(driver, quiet, run, 2, 5)
    driver.advance(5_000)
    (joined,) = driver.apply([driver.operation("permits.wait", permit_id=quiet, scope_id=run, units=2, holder="new")])
    assert joined["state"] == "SIGNALED"


# ---------------------------------------------------------------------- interface for other primitives


class Inside:
    """Changes a store as an operation does."""

    def __init__(self, driver: Driver, pool: str, run: str) -> None:
        self.driver, self.store, self.pool_id, self.run = driver, driver.first.store, pool, run
        self._number = 0

    def context(self, lease_now_ms: int = 0) -> Context:
        self._number += 1
        index = self.driver.first.index + self._number
        context = Context(
            self.store,
            self.driver.space,
            self.driver.actor,
            index,
            lease_now_ms,
            WALL_START_MS,
            position=0,
            entropy=bytes(16),
        )
        context.organization = context.rows(ORGANIZATIONS)[DEFAULT]
        return context

    @property
    def pool(self) -> Pool:
        return self.store.rows(POOLS)[self.pool_id]

    def take(self, units: int, now_ms: int = 0) -> Grant | None:
        context = self.context(now_ms)
        expected = pools.free_units(context, self.pool) >= units
        grant = pools.take(context, self.pool, units, self.run, "ann", "s1", 30)
        assert (grant is not None) == expected, "exactly the units reported as free are granted"
        return grant


@pytest.fixture
def inside(driver: Driver, run: str) -> Any:
    inside = Inside(driver, pool_of(driver, 3), run)
    yield inside
    inside.store.undo(0, 0)


def test_another_primitive_can_take_renew_and_release_units(inside: Inside) -> None:
    first, second = inside.take(2), inside.take(2)
    assert first is not None
    assert second is None
    assert pools.in_use(inside.context(), inside.pool, 0) == 2
    pools.renew(inside.context(20_000), first, leases.extended(inside.context(20_000), first.lease, 40))
    assert pools.free_units(inside.context(59_999), inside.pool) == 1
    assert pools.free_units(inside.context(60_000), inside.pool) == 3
    pools.release(inside.context(50_000), first.id)
    pools.release(inside.context(50_000), first.id)  # a second call does nothing
    pools.release(inside.context(50_000), "grt_unheard")
    assert inside.store.rows(GRANTS)[first.id].state == RELEASED
    assert pools.free_units(inside.context(50_000), inside.pool) == 3


def test_releasing_an_expired_grant_records_its_expiry(inside: Inside) -> None:
    grant = inside.take(1)
    assert grant is not None
    pools.release(inside.context(30_000), grant.id)
    assert inside.store.rows(GRANTS)[grant.id].state == LAPSED


def test_another_primitive_does_not_overtake_waiters(inside: Inside) -> None:
    held = inside.take(3)
    assert held is not None
    context = inside.context()
    place = {"scope_id": inside.run, "holder": "bob", "session": "", "wait_ms": 60_000}
    waiter = wait_queue.join(context, pools.WAIT_QUEUE_KIND, inside.pool_id, units=2, **place)
    pools.release(inside.context(), held.id)
    assert inside.take(2) is None
    assert inside.take(1) is not None  # alongside the signaled waiter's reservation
    wait_queue.leave(inside.context(), inside.store.rows(wait_queue.WAITERS)[waiter.id])
    assert inside.take(2) is not None


def test_uncollected_units_are_free_before_the_sweep(inside: Inside) -> None:
    place = {"scope_id": inside.run, "holder": "bob", "session": "", "wait_ms": 60_000}
    wait_queue.join(inside.context(), pools.WAIT_QUEUE_KIND, inside.pool_id, units=3, **place)
    pools.signal_waiters(inside.context(), inside.pool_id)
    assert inside.take(1, SIGNAL_MS - 1) is None
    assert inside.take(3, SIGNAL_MS) is not None


def test_grant_above_the_pool_size_fails_an_assertion(inside: Inside) -> None:
    with pytest.raises(AssertionError):
        pools.begin(inside.context(), inside.pool, 4, inside.run, "ann", "s1", 30)
