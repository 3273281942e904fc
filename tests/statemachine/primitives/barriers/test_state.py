"""Barriers: arrival counting, wake-ups, and bounded cleanup of past epochs and ended runs."""

from __future__ import annotations

import pytest

from runstate_statemachine.core.context import Context
from runstate_statemachine.primitives.barriers import state as barriers
from runstate_statemachine.primitives.barriers.state import ARRIVALS, BARRIERS, CLEANUP_JOBS, STEP_RECORDS, Barrier
from runstate_statemachine.schema.log_entry import SYSTEM
from tests.statemachine.support.driver import Driver, Result

DAY_MS = 86_400_000


class Meeting:
    """One barrier of a driver's space, in a run of its own."""

    def __init__(self, driver: Driver, target: int, name: str | None = None) -> None:
        self.driver = driver
        self.run: str = driver.do("scopes.create")["id"]
        if name is None:
            made = driver.do("barriers.create", scope_id=self.run, target=target)
        else:
            made = driver.do("barriers.declare", scope_id=self.run, target=target, name=name)
        self.id: str = made["id"]

    def arrival(self, key: str) -> bytes:
        return self.driver.operation("barriers.arrive", barrier_id=self.id, arrival_key=key)

    def arrive(self, key: str) -> Result:
        return self.driver.do("barriers.arrive", barrier_id=self.id, arrival_key=key)

    def fill(self, count: int, start: int = 0) -> None:
        """Make that many participants arrive, as many per entry as fit."""
        for first in range(start, start + count, 500):
            keys = range(first, min(first + 500, start + count))
            results = self.driver.apply([self.arrival(f"k{key:06}") for key in keys])
            assert {result.status for result in results} == {200}

    def reset(self) -> Result:
        return self.driver.do("barriers.reset", barrier_id=self.id)

    def look(self) -> Result:
        return self.driver.ask("barriers.get", barrier_id=self.id)

    def record(self) -> Barrier:
        return self.driver.first.store.rows(BARRIERS)[self.id]

    def arrivals(self) -> int:
        return len(self.driver.first.store.rows(ARRIVALS))


@pytest.fixture
def many() -> Driver:
    """For tests of many records."""
    return Driver(checked=False, reload_every=7)


def test_only_the_last_arrival_wakes_waiters(driver: Driver) -> None:
    meeting = Meeting(driver, 2)
    topic = (BARRIERS.name, meeting.id)
    meeting.arrive("ann")
    assert driver.applied.touched
    assert topic not in driver.applied.touched
    meeting.arrive("bob")
    assert topic in driver.applied.touched
    meeting.arrive("bob")
    assert not driver.applied.touched


def test_reset_deletes_old_arrivals_in_bounded_steps(many: Driver) -> None:
    meeting = Meeting(many, 2 * STEP_RECORDS + 10)
    meeting.fill(2 * STEP_RECORDS + 10)
    assert meeting.look()["state"] == "RELEASED"
    meeting.reset()
    assert meeting.look()["arrived"] == 0, "they stop counting in the entry of the reset"
    sizes = [meeting.arrivals()]
    while len(many.first.store.rows(CLEANUP_JOBS)):
        many.apply(advance_ms=1)
        sizes.append(meeting.arrivals())
    assert sizes == [2 * STEP_RECORDS + 10, STEP_RECORDS + 10, 10, 0]
    assert many.first.due_lease_ms is None


def test_cleanup_after_a_reset_keeps_new_arrivals(many: Driver) -> None:
    meeting = Meeting(many, STEP_RECORDS + 10)
    meeting.fill(STEP_RECORDS + 10)
    (_, arrived) = many.apply([many.operation("barriers.reset", barrier_id=meeting.id), meeting.arrival("k000000")])
    assert (arrived["arrived"], arrived["epoch"]) == (1, 2)
    many.settle_due()
    many.apply(advance_ms=1)
    many.settle_due()
    assert meeting.arrivals() == 1
    assert meeting.look()["arrived"] == 1
    meeting.fill(STEP_RECORDS + 9, start=1)
    assert meeting.look().body == {
        "id": meeting.id,
        "scopeId": meeting.run,
        "target": STEP_RECORDS + 10,
        "arrived": STEP_RECORDS + 10,
        "epoch": 2,
        "state": "RELEASED",
    }


def test_cleanup_keeps_up_with_rapid_resets(many: Driver) -> None:
    meeting = Meeting(many, 1)
    reset = many.operation("barriers.reset", barrier_id=meeting.id)
    for _ in range(4):
        results = many.apply([meeting.arrival("ann"), reset] * 250)
        assert {result.status for result in results} == {200}
        many.apply(advance_ms=1)
        assert meeting.arrivals() <= 500
    many.apply(advance_ms=1)
    assert (meeting.arrivals(), len(many.first.store.rows(CLEANUP_JOBS))) == (0, 0)
    assert meeting.look()["epoch"] == 4 * 250 + 1


def test_purge_deletes_arrivals_in_bounded_steps(many: Driver) -> None:
    meeting = Meeting(many, 2 * STEP_RECORDS)
    meeting.fill(2 * STEP_RECORDS)
    many.apply(advance_ms=30 * DAY_MS - 1)
    assert meeting.arrivals() == 2 * STEP_RECORDS
    many.apply(advance_ms=1)
    assert meeting.arrivals() == STEP_RECORDS
    while meeting.arrivals() or meeting.id in many.first.store.rows(BARRIERS):
        many.apply(advance_ms=1)
    assert meeting.look().code == "NOT_FOUND"


def test_ended_run_cancels_and_purges_barriers_in_bounded_steps(many: Driver) -> None:
    meeting = Meeting(many, STEP_RECORDS, name="big")
    meeting.fill(STEP_RECORDS)
    meeting.reset()
    meeting.fill(STEP_RECORDS - 1)
    made = [many.operation("barriers.create", scope_id=meeting.run, target=5) for _ in range(STEP_RECORDS)]
    ids = [result["id"] for result in many.apply(made)]
    many.do("scopes.cancel", scope_id=meeting.run)
    states = {many.ask("barriers.get", barrier_id=barrier_id)["state"] for barrier_id in ids}
    assert states == {"CANCELLED"}, "readers see it immediately"
    stored = many.first.store.rows(BARRIERS)
    many.apply(advance_ms=1)
    assert sum(barrier.state == "CANCELLED" for barrier in stored.all()) == STEP_RECORDS
    many.apply(advance_ms=1)
    many.settle_due()
    assert {barrier.state for barrier in stored.all()} == {"CANCELLED"}
    many.advance(7 * DAY_MS)
    while len(stored) or meeting.arrivals():
        before = meeting.arrivals() + len(stored)
        many.apply(advance_ms=1)
        assert before - STEP_RECORDS <= meeting.arrivals() + len(stored) <= before
    assert not len(many.first.store.rows(CLEANUP_JOBS))


def test_purged_run_deletes_arrivals_of_past_epochs(many: Driver) -> None:
    meeting = Meeting(many, 3 * STEP_RECORDS)
    meeting.fill(3 * STEP_RECORDS)
    many.do("scopes.cancel", scope_id=meeting.run)
    many.settle_due()
    # Simulate an unfinished deletion job from a reset. The job must end when it finds its barrier purged.
    many.write(CLEANUP_JOBS, barriers.CleanupJob(meeting.id, many.space, many.lease_ms + 30 * DAY_MS))
    many.advance(7 * DAY_MS)
    for _ in range(10):
        many.apply(advance_ms=1)
    assert (meeting.arrivals(), len(many.first.store.rows(CLEANUP_JOBS))) == (0, 0)


def test_space_deletion_removes_barriers(many: Driver) -> None:
    meeting = Meeting(many, STEP_RECORDS)
    meeting.fill(STEP_RECORDS)
    meeting.reset()
    many.do("spaces.delete", space_id=many.space)
    for _ in range(20):
        many.apply(advance_ms=1)
    rows = [many.first.store.rows(table) for table in (BARRIERS, ARRIVALS, CLEANUP_JOBS)]
    assert [len(one) for one in rows] == [0, 0, 0]
    assert many.space not in many.first.store.usage


def test_invalid_transitions_fail_an_assertion(driver: Driver) -> None:
    meeting = Meeting(driver, 2)
    meeting.arrive("ann")
    machine = driver.first
    context = Context(
        machine.store, driver.space, SYSTEM, 1000, driver.lease_ms, driver.wall_ms, position=0, entropy=bytes(16)
    )
    with pytest.raises(AssertionError):
        barriers.arrive(context, meeting.record(), "ann")
    with pytest.raises(AssertionError):
        barriers.reset(context, meeting.record())
    meeting.arrive("bob")
    with pytest.raises(AssertionError):
        barriers.arrive(context, meeting.record(), "cem")
    with pytest.raises(AssertionError):
        barriers._cancel(context, meeting.record())
