"""Dead waiters delay a wait queue once, however many there are."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.leasing import wait_queue, waiter_probes
from runstate_statemachine.primitives.claims import state as claims
from runstate_statemachine.primitives.pools import state as pools
from tests.statemachine.support.driver import Driver, Result

pytestmark = pytest.mark.parametrize("form", ["claim", "pool", "polled pool"])


class Queue:
    """A held claim or one-unit pool. Confirms the waiters in `live` as their nodes would."""

    def __init__(self, form: str, driver: Driver) -> None:
        self.form, self.driver = form, driver
        self.live: list[Result] = []
        self.target: dict[str, Any] = {"scope_id": driver.do("scopes.create")["id"], "holder": "h"}
        if form == "claim":
            self.name, self.turn_ms = "claims.acquire", claims.TAKE_TIMEOUT_MS
            self.target["key"] = "k"
        else:
            self.name, self.turn_ms = "permits.acquire", pools.SIGNAL_MS
            self.target["permit_id"] = driver.do("permits.create", name="p", units=1)["id"]
        self.held = self.acquire()

    def acquire(self, **more: Any) -> Result:
        return self.driver.do(self.name, holder_session="s", **self.target, **more)

    def join(self, *, live: bool = False) -> Result:
        if self.form == "polled pool":
            waiter = self.driver.do("permits.wait", units=1, **self.target)
        else:
            waiter = self.acquire(wait_ms=30_000, ttl_seconds=3600, idempotency=(str(len(self.driver.log)), b"f"))
        if live:
            self.live.append(waiter)
        return waiter

    def take(self, waiter: Result) -> bool:
        if self.form == "polled pool":
            self.driver.do("permit-waiters.confirm", waiter_id=waiter["waiterId"])
            result = self.acquire(waiter_id=waiter["waiterId"])
        else:
            result = self.driver.resume(waiter)
        if result.status == 201:
            assert result["generation"] > self.held["generation"]
            self.held = result
        return result.status == 201

    def release(self) -> None:
        if self.form == "claim":
            assert self.driver.do("claims.release", key="k", token=self.held["token"]).status == 200
        else:
            assert (
                self.driver.do("grants.release", grant_id=self.held["grantId"], token=self.held["token"]).status == 200
            )

    def wait(self, ms: int) -> None:
        driver, until_ms = self.driver, self.driver.lease_ms + ms
        while (due_ms := driver.first.due_lease_ms) is not None and due_ms <= until_ms:
            driver.apply(advance_ms=max(due_ms - driver.lease_ms, 0))
            assert sum(table != "events" for table, _ in driver.applied.touched) < 300
            for waiter in [one for one in self.live if wait_queue.topic(one["waiterId"]) in driver.applied.touched]:
                if waiter_probes.needs_confirmation(driver.first.view(driver.space, driver.actor), waiter["waiterId"]):
                    assert not self.take(waiter)
        driver.advance(until_ms - driver.lease_ms)


@pytest.mark.parametrize("dead", [1, waiter_probes.PROBED_AT_ONCE + 10])
def test_live_waiters_are_served_in_order_after_one_timeout(form: str, dead: int) -> None:
    queue = Queue(form, Driver(checked=False, reload_every=253))
    for _ in range(2):
        for _ in range(dead):
            queue.join()
        queue.join(live=True)
    first, second = queue.live
    queue.release()
    queue.wait(queue.turn_ms + 3)
    assert not queue.take(second)
    assert queue.take(first)
    queue.release()
    assert queue.take(second)


def test_a_skipped_waiter_returns_to_its_position(form: str, driver: Driver) -> None:
    queue = Queue(form, driver)
    _, skipped, first, last = queue.join(), queue.join(), queue.join(live=True), queue.join(live=True)
    queue.release()
    queue.wait(queue.turn_ms)
    assert queue.take(first)
    assert driver.ask("ops.explain", id=skipped["waiterId"])["state"] == "ABSENT"
    assert not queue.take(skipped)
    queue.release()
    assert not queue.take(last)
    assert queue.take(skipped)


def test_an_absent_waiter_blocks_no_newcomer_and_is_served_on_return(form: str, driver: Driver) -> None:
    queue = Queue(form, driver)
    _, skipped = queue.join(), queue.join()
    queue.release()
    queue.wait(queue.turn_ms)
    queue.held = queue.acquire()
    queue.release()
    queue.wait(2 * claims.RETENTION_MS)
    assert queue.take(skipped)


def test_prompt_take_triggers_no_probes(form: str, driver: Driver) -> None:
    queue = Queue(form, driver)
    first, _ = queue.join(live=True), queue.join(live=True)
    queue.release()
    assert queue.take(first)
    entries = len(driver.log)
    queue.wait(2 * queue.turn_ms)
    assert len(driver.log) == entries


def test_waiters_from_level_1_are_probed_once_the_level_is_raised(form: str) -> None:
    queue = Queue(form, Driver(feature_level=1))
    for _ in range(10):
        queue.join()
    live = queue.join(live=True)
    queue.release()
    queue.wait(2 * queue.turn_ms)
    assert queue.driver.ask("ops.explain", id=live["waiterId"])["position"] == 9
    queue.driver.raise_feature_level(2)
    queue.wait(2 * queue.turn_ms)
    assert queue.take(live)
