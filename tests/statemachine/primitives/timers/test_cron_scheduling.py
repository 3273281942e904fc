"""Cron times proposed by the leader: valid and stale proposals, and the order of unscheduled timers."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.primitives.timers import cron_scheduling
from runstate_statemachine.primitives.timers.state import FIRINGS, TIMERS, Timer, next_fire_ms
from runstate_statemachine.schema.log_entry import decode_operation
from tests.statemachine.support.driver import WALL_START_MS, Driver, Result

MINUTE_MS = 60_000


@pytest.fixture
def run(driver: Driver) -> str:
    return str(driver.do("scopes.create")["id"])


def arm(driver: Driver, run: str, missed: str = "CATCH_UP", first_ms: int = WALL_START_MS + MINUTE_MS) -> str:
    """Create a timer that fires every minute, and return its ID."""
    made = driver.do("timers.create", scope_id=run, cron="* * * * *", missed=missed, first_ms=first_ms)
    assert made.status == 201, made
    return str(made["id"])


def record(driver: Driver, timer: str) -> Timer:
    return driver.first.store.rows(TIMERS)[timer]


def asked(driver: Driver) -> list[tuple[str, int | None]]:
    return [(timer.id, timer.after_ms) for timer in cron_scheduling.awaiting_schedule(driver.first.store)]


def tell(driver: Driver, timer: str, after_ms: int, fire_at_ms: int | None) -> Result:
    more: dict[str, Any] = {} if fire_at_ms is None else {"fire_at_ms": fire_at_ms}
    return driver.do("timers.schedule", timer_id=timer, after_ms=after_ms, **more)


def test_schedule_operation_sets_the_next_time_idempotently(driver: Driver, run: str) -> None:
    timer = arm(driver, run)
    driver.apply(advance_ms=MINUTE_MS)
    at_ms = WALL_START_MS + MINUTE_MS
    operation = cron_scheduling.schedule_operation(record(driver, timer), at_ms + MINUTE_MS)
    assert decode_operation(operation).space == driver.space
    driver.apply([operation])
    assert (record(driver, timer).fire_at_ms, asked(driver)) == (at_ms + MINUTE_MS, [])
    driver.apply([operation])
    assert driver.applied.touched == [], "said again"


def test_longest_unscheduled_timer_comes_first(driver: Driver, run: str) -> None:
    late = arm(driver, run, first_ms=WALL_START_MS + 2 * MINUTE_MS)
    early = arm(driver, run)
    assert asked(driver) == []
    driver.apply(advance_ms=MINUTE_MS)
    driver.apply(advance_ms=MINUTE_MS)
    assert asked(driver) == [(early, WALL_START_MS + MINUTE_MS), (late, WALL_START_MS + 2 * MINUTE_MS)]


def test_stale_schedule_from_a_leader_changes_nothing(driver: Driver, run: str) -> None:
    """The previous leader already scheduled the occurrence, and the timer has since fired."""
    timer = arm(driver, run)
    driver.apply(advance_ms=MINUTE_MS)
    first_ms = WALL_START_MS + MINUTE_MS
    tell(driver, timer, first_ms, first_ms + MINUTE_MS)
    driver.apply(advance_ms=MINUTE_MS)
    assert len(driver.first.store.rows(FIRINGS)) == 2
    told = tell(driver, timer, first_ms, first_ms + MINUTE_MS)
    assert (told.body, driver.applied.touched) == ({"timerId": timer, "state": "ARMED"}, [])
    assert asked(driver) == [(timer, first_ms + MINUTE_MS)]


@pytest.mark.parametrize("by_ms", [0, -1, -MINUTE_MS])
def test_ignores_a_next_time_that_is_not_later(driver: Driver, run: str, by_ms: int) -> None:
    timer = arm(driver, run)
    driver.apply(advance_ms=MINUTE_MS)
    at_ms = WALL_START_MS + MINUTE_MS
    tell(driver, timer, at_ms, at_ms + by_ms)
    assert asked(driver) == [(timer, at_ms)]


def test_ignores_a_schedule_from_another_space(driver: Driver, run: str) -> None:
    timer = arm(driver, run)
    driver.apply(advance_ms=MINUTE_MS)
    at_ms = WALL_START_MS + MINUTE_MS
    operation = driver.operation("timers.schedule", timer_id=timer, after_ms=at_ms, fire_at_ms=at_ms + 1)
    driver.space = driver.new_space("other")
    driver.actor = driver.key("other", "work")
    assert tell(driver, timer, at_ms, at_ms + 1).body == {"timerId": timer, "state": None}
    driver.apply([operation], advance_ms=1)
    assert asked(driver) == [(timer, at_ms + 1)], "it fired"


def test_skip_schedules_from_the_time_of_the_ack(driver: Driver, run: str) -> None:
    timer = arm(driver, run, missed="SKIP")
    driver.apply(advance_ms=MINUTE_MS)
    assert asked(driver) == []
    driver.apply(advance_ms=90 * MINUTE_MS)
    (row,) = driver.ask("timers.poll", scope_id=run)["timers"]
    driver.do("timers.ack", timer_id=timer, token=row["token"])
    assert asked(driver) == [(timer, WALL_START_MS + 91 * MINUTE_MS)]


def test_catch_up_schedules_until_the_unacked_limit(driver: Driver, run: str) -> None:
    timer = arm(driver, run)
    driver.advance(1_000 * MINUTE_MS)
    driver.apply()
    for number in range(1, 100):
        at_ms = WALL_START_MS + number * MINUTE_MS
        assert asked(driver) == [(timer, at_ms)]
        tell(driver, timer, at_ms, at_ms + MINUTE_MS)
    assert asked(driver) == []
    rows = driver.ask("timers.poll", scope_id=run)["timers"]
    assert len(rows) == 100
    assert next_fire_ms(record(driver, timer)) is None
    driver.do("timers.ack", timer_id=timer, token=rows[7]["token"])
    assert asked(driver) == [(timer, driver.wall_ms)], "occurrences missed beyond the limit are skipped"


def test_timer_without_a_next_time_ends_and_its_firing_can_be_acked(driver: Driver, run: str) -> None:
    timer = arm(driver, run)
    driver.apply(advance_ms=MINUTE_MS)
    assert tell(driver, timer, WALL_START_MS + MINUTE_MS, None)["state"] == "CANCELLED"
    seen = driver.ask("timers.get", timer_id=timer)
    assert seen["state"] == "FIRED"
    assert driver.do("timers.ack", timer_id=timer, token=seen["token"])["state"] == "CANCELLED"
    assert asked(driver) == []
    driver.advance(7 * 86_400_000)
    driver.settle_due()
    assert driver.ask("timers.get", timer_id=timer).code == "NOT_FOUND"


def test_cancelled_timer_is_not_scheduled(driver: Driver, run: str) -> None:
    timer = arm(driver, run)
    driver.apply(advance_ms=MINUTE_MS)
    driver.do("timers.cancel", timer_id=timer)
    assert asked(driver) == []
    assert tell(driver, timer, WALL_START_MS + MINUTE_MS, WALL_START_MS + 2 * MINUTE_MS)["state"] == "CANCELLED"


def test_step_beyond_its_field_that_an_earlier_level_stored_keeps_working() -> None:
    driver = Driver(feature_level=8)
    timer = {"scope_id": driver.do("scopes.create")["id"], "name": "n", "cron": "*/90 * * * *"}
    timer["first_ms"] = WALL_START_MS + MINUTE_MS
    schedule = timer | {"mailbox_id": driver.do("mailboxes.create", name="q")["id"]}
    assert driver.do("timers.declare", **timer).status == driver.do("schedules.declare", **schedule).status == 201
    driver.raise_feature_level(9)
    assert driver.do("timers.declare", **timer, missed="CATCH_UP", update=True).status == 200
    assert driver.do("schedules.declare", **schedule, ttl_ms=1).status == 200
    driver.apply(advance_ms=MINUTE_MS)
    assert len(asked(driver)) == 2
