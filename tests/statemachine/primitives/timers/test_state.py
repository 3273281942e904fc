"""One-shot timers: firing exactly once without a request, bounded steps when many are due, and retention."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.core.context import Context
from runstate_statemachine.core.events import events_after
from runstate_statemachine.machine import SWEPT_MAX
from runstate_statemachine.primitives.timers import state as timers
from runstate_statemachine.primitives.timers.state import FIRINGS, TIMERS, Firing, Timer
from runstate_statemachine.schema.log_entry import SYSTEM
from tests.statemachine.support.driver import WALL_START_MS, Driver, Result

DAY_MS = 86_400_000
WEEK_MS = 7 * DAY_MS


@pytest.fixture
def run(driver: Driver) -> str:
    return str(driver.do("scopes.create")["id"])


@pytest.fixture
def many() -> Driver:
    """For tests of many records."""
    return Driver(checked=False, reload_every=40)


def arm(driver: Driver, run: str, **when: Any) -> Result:
    return driver.do("timers.create", scope_id=run, **when)


def arm_many(driver: Driver, run: str, count: int, **when: Any) -> list[str]:
    """Create that many timers for the same time, and return their IDs."""
    ids: list[str] = []
    while len(ids) < count:
        made = [driver.operation("timers.create", scope_id=run, **when) for _ in range(min(500, count - len(ids)))]
        ids += [result["id"] for result in driver.apply(made)]
    return ids


def record(driver: Driver, timer_id: str) -> Timer:
    return driver.first.store.rows(TIMERS)[timer_id]


def events(driver: Driver, type_: str) -> list[str]:
    """The timers of all events of that type, in order."""
    found = events_after(driver.first.store, driver.space)
    return [event.aggregate_id for event in found if event.type == type_]


def polled(driver: Driver, run: str, **more: Any) -> list[dict[str, Any]]:
    found = driver.ask("timers.poll", scope_id=run, **more)["timers"]
    assert isinstance(found, list)
    return found


# ---------------------------------------------------------------------- firing times


def test_fires_in_the_first_entry_at_its_time(driver: Driver, run: str) -> None:
    timer = arm(driver, run, after_seconds=60)["id"]
    assert driver.first.due_wall_ms == WALL_START_MS + 60_000
    driver.apply(advance_ms=59_999)
    assert record(driver, timer).state == "ARMED"
    (other,) = driver.apply([driver.operation("scopes.create")], advance_ms=1)
    assert other.status == 201
    assert record(driver, timer).state == "FIRED"
    assert record(driver, timer).fired_at_ms == WALL_START_MS + 60_000


def test_uses_wall_time_instead_of_lease_time(driver: Driver, run: str) -> None:
    timer = arm(driver, run, after_seconds=60)["id"]
    driver.lease_ms += 3_600_000
    driver.apply()
    assert record(driver, timer).state == "ARMED"
    driver.wall_ms += 60_000
    driver.apply()
    assert record(driver, timer).state == "FIRED"


def test_backward_clock_step_causes_no_second_firing(driver: Driver, run: str) -> None:
    timer = arm(driver, run, after_seconds=60)["id"]
    driver.apply(advance_ms=60_000)
    token = driver.ask("timers.get", timer_id=timer)["token"]
    driver.apply(wall_ms=WALL_START_MS)
    driver.wall_ms = WALL_START_MS + 60_000
    driver.apply()
    assert driver.ask("timers.get", timer_id=timer)["token"] == token
    assert events(driver, "timer.fired") == [timer]


def test_fires_exactly_after_ten_years(driver: Driver, run: str) -> None:
    timer = arm(driver, run, after_seconds=3_650 * 86_400)
    assert timer["fireAt"] == "2035-12-30T00:00:00.000Z"
    driver.apply(advance_ms=3_650 * DAY_MS - 1)
    assert record(driver, timer["id"]).state == "ARMED"
    driver.apply(advance_ms=1)
    assert record(driver, timer["id"]).state == "FIRED"


def test_time_after_year_9999_is_clamped(driver: Driver, run: str) -> None:
    assert arm(driver, run, at="9999-12-31T23:59:59-23:59")["fireAt"] == "9999-12-31T23:59:59.999Z"


def test_time_with_an_offset_is_converted_to_utc(driver: Driver, run: str) -> None:
    assert arm(driver, run, at="2026-01-01T09:00:00.5+09:00")["fireAt"] == "2026-01-01T00:00:00.500Z"


# ---------------------------------------------------------------------- many at once


@pytest.mark.slow
def test_simultaneous_timers_fire_in_bounded_entries(many: Driver) -> None:
    run = many.do("scopes.create")["id"]
    ids = arm_many(many, run, 2_000, after_seconds=60)
    many.do("timers.create", scope_id=run, after_seconds=61)
    many.advance(60_000)
    entries, fired = 0, 0
    while (due_ms := many.first.due_wall_ms) is not None and due_ms <= many.wall_ms:
        many.apply()
        entries += 1
        now_fired = len(many.first.store.rows(FIRINGS))
        assert now_fired - fired == min(SWEPT_MAX, 2_000 - fired)
        fired = now_fired
    assert entries == -(-2_000 // SWEPT_MAX)
    assert events(many, "timer.fired") == sorted(ids), "each once, in the order in which they were made"
    assert many.first.due_wall_ms == WALL_START_MS + 61_000


def test_due_timer_can_be_cancelled_before_the_sweep(many: Driver) -> None:
    run = many.do("scopes.create")["id"]
    ids = arm_many(many, run, 2 * SWEPT_MAX, after_seconds=60)
    many.advance(60_000)
    last = many.operation("timers.cancel", timer_id=ids[-1])
    (cancelled,) = many.apply([last])
    assert cancelled["state"] == "CANCELLED"
    many.settle_due()
    assert sorted(events(many, "timer.fired")) == sorted(ids)[:-1]


def test_poll_returns_the_oldest_unacked_firings(many: Driver) -> None:
    run = many.do("scopes.create")["id"]
    ids = arm_many(many, run, 600, after_seconds=1)
    many.advance(1_000)
    many.settle_due()
    seen: list[str] = []
    while rows := polled(many, run, limit=250):
        assert len(rows) <= 250
        seen += [row["id"] for row in rows]
        many.apply([many.operation("timers.ack", timer_id=row["id"], token=row["token"]) for row in rows])
    assert seen == ids


def test_ended_run_cancels_and_purges_timers_in_bounded_steps(many: Driver) -> None:
    run = many.do("scopes.create")["id"]
    arm_many(many, run, 300, after_seconds=0)
    armed = arm_many(many, run, 600, after_seconds=3_600)
    many.do("scopes.cancel", scope_id=run)
    for timer in armed[::100]:
        assert many.ask("timers.get", timer_id=timer)["state"] == "CANCELLED", "readers see it immediately"
    assert not events(many, "timer.cancelled")
    many.apply(advance_ms=1)
    assert 0 < len(events(many, "timer.cancelled")) <= 256
    for _ in range(3):
        many.apply(advance_ms=1)
    assert events(many, "timer.cancelled") == armed
    assert len(polled(many, run)) == 300
    many.advance(WEEK_MS)
    for _ in range(20):
        many.apply(advance_ms=1)
    assert (len(many.first.store.rows(TIMERS)), len(many.first.store.rows(FIRINGS))) == (0, 0)


def test_temporary_timer_keeps_its_name_until_it_is_purged(many: Driver) -> None:
    run = many.do("scopes.create")["id"]
    timer = many.do("timers.declare", scope_id=run, name="nap", after_seconds=0, temporary=True)
    many.do("timers.ack", timer_id=timer["id"], token=timer["token"])
    many.advance(WEEK_MS - DAY_MS)
    assert many.do("timers.declare", scope_id=run, name="nap", after_seconds=60, temporary=True)["state"] == "ACKED"
    many.advance(DAY_MS)
    many.settle_due()
    assert len(many.first.store.rows(TIMERS)) == 0


def test_cancelled_temporary_timer_gives_up_its_name(many: Driver) -> None:
    nap = {"scope_id": many.do("scopes.create")["id"], "name": "nap", "after_seconds": 60, "temporary": True}
    cancelled = many.do("timers.declare", **nap)["id"]
    many.do("timers.cancel", timer_id=cancelled)
    assert many.do("timers.declare", **nap)["id"] != cancelled


def test_purged_run_removes_unacked_firings(many: Driver) -> None:
    """If the run is purged before its firings expire, they are purged with it."""
    run = many.do("scopes.create")["id"]
    timer = many.do("timers.declare", scope_id=run, name="nap", after_seconds=60)["id"]
    many.apply(advance_ms=60_000)
    many.do("scopes.cancel", scope_id=run)
    many.write(FIRINGS, Firing(many.space, run, timer, 1, "token", many.wall_ms, many.wall_ms + DAY_MS))
    many.advance(WEEK_MS)
    many.settle_due()
    assert (len(many.first.store.rows(TIMERS)), len(many.first.store.rows(FIRINGS))) == (0, 0)


def test_space_deletion_removes_timers(many: Driver) -> None:
    run = many.do("scopes.create")["id"]
    arm_many(many, run, 300, after_seconds=0)
    arm_many(many, run, 300, after_seconds=60)
    many.do("spaces.delete", space_id=many.space)
    for _ in range(20):
        many.apply(advance_ms=1)
    assert (len(many.first.store.rows(TIMERS)), len(many.first.store.rows(FIRINGS))) == (0, 0)
    assert many.space not in many.first.store.usage


# ---------------------------------------------------------------------- effective state before the sweep


def test_expired_firing_is_hidden_before_the_sweep(many: Driver) -> None:
    run = many.do("scopes.create")["id"]
    ids = arm_many(many, run, 3 * SWEPT_MAX, after_seconds=0)
    fresh = many.do("timers.create", scope_id=run, at="2026-01-05T00:00:00Z")["id"]
    many.apply(advance_ms=4 * DAY_MS)
    many.apply(advance_ms=3 * DAY_MS)
    assert len(many.first.store.rows(FIRINGS)) >= 2 * SWEPT_MAX, "two more sweeps will find some"
    assert [row["id"] for row in polled(many, run)] == [fresh]
    last = many.ask("timers.get", timer_id=ids[-1])
    assert (last["state"], "token" in last) == ("EXPIRED", False)
    stored = many.first.store.rows(FIRINGS)[ids[-1], 1]
    operations = [
        many.operation("timers.ack", timer_id=ids[-1], token=stored.token),
        many.operation("timers.cancel", timer_id=ids[-1]),
    ]
    acked, cancelled = many.apply(operations)
    assert (acked.code, acked.details["state"]) == ("CONFLICT", "EXPIRED")
    assert cancelled["state"] == "EXPIRED"
    assert (ids[-1], 1) in many.first.store.rows(FIRINGS), "that entry's sweep did not reach it"
    many.settle_due()
    assert sorted(events(many, "timer.expired")) == sorted(ids)


def test_invalid_transitions_fail_an_assertion(driver: Driver, run: str) -> None:
    made = arm(driver, run, after_seconds=0)
    machine = driver.first
    context = Context(
        machine.store, driver.space, SYSTEM, 1000, driver.lease_ms, driver.wall_ms, position=0, entropy=bytes(16)
    )
    firing = machine.store.rows(FIRINGS)[made["id"], 1]
    with pytest.raises(AssertionError):
        timers._fire(context, record(driver, made["id"]))
    driver.do("timers.ack", timer_id=made["id"], token=made["token"])
    for change in (timers._stop, timers._fire):
        with pytest.raises(AssertionError):
            change(context, record(driver, made["id"]))
    with pytest.raises(AssertionError):
        timers.ack(context, record(driver, made["id"]), firing)
