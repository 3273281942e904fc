"""Recurring timers: bounded work after any absence of clients, and retention."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from runstate_statemachine.core.events import events_after
from runstate_statemachine.machine import SWEPT_MAX
from runstate_statemachine.primitives.timers.state import (
    ACK_TIMEOUT_MS,
    ACKS_KEPT,
    FIRINGS,
    TIMERS,
    Timer,
    next_fire_ms,
)
from tests.statemachine.support.driver import WALL_START_MS, Driver

DAY_MS = 86_400_000
HOUR_MS = 3_600_000


@pytest.fixture
def run(driver: Driver) -> str:
    return str(driver.do("scopes.create")["id"])


@pytest.fixture
def many() -> Driver:
    """For tests of many records."""
    return Driver(checked=False, reload_every=40)


def arm(driver: Driver, run: str, missed: str, **more: Any) -> str:
    return str(driver.do("timers.create", scope_id=run, missed=missed, **{"every_seconds": 60, **more})["id"])


def record(driver: Driver, timer: str) -> Timer:
    return driver.first.store.rows(TIMERS)[timer]


def fired(driver: Driver) -> list[str]:
    events = events_after(driver.first.store, driver.space)
    return [event.aggregate_id for event in events if event.type == "timer.fired"]


def polled(driver: Driver, run: str) -> list[dict[str, Any]]:
    found = driver.ask("timers.poll", scope_id=run)["timers"]
    assert isinstance(found, list)
    return found


def test_hour_long_outage_fires_once_with_skip_and_sixty_times_with_catch_up(driver: Driver, run: str) -> None:
    skips, catches_up = arm(driver, run, "SKIP"), arm(driver, run, "CATCH_UP")
    driver.advance(HOUR_MS)
    driver.settle_due()
    assert (fired(driver).count(skips), fired(driver).count(catches_up)) == (1, 60)
    times = [row["fireAt"] for row in polled(driver, run) if row["id"] == catches_up]
    assert times == [f"2026-01-01T00:{minute:02}:00.000Z" for minute in range(1, 60)] + ["2026-01-01T01:00:00.000Z"]
    for row in polled(driver, run):
        driver.do("timers.ack", timer_id=row["id"], token=row["token"])
    assert {record(driver, timer).fire_at_ms for timer in (skips, catches_up)} == {WALL_START_MS + 61 * 60_000}


def test_catch_up_pauses_at_a_hundred_unacked_firings(driver: Driver, run: str) -> None:
    timer = arm(driver, run, "CATCH_UP", every_seconds=1)
    driver.advance(360 * DAY_MS)
    driver.settle_due(3)
    assert fired(driver) == [timer] * 100
    assert next_fire_ms(record(driver, timer)) is None, "the timer is paused"
    rows = polled(driver, run)
    driver.do("timers.ack", timer_id=timer, token=rows[50]["token"])
    assert record(driver, timer).fire_at_ms == driver.wall_ms + 1_000
    driver.advance(1_000)
    driver.settle_due()
    assert fired(driver) == [timer] * 101
    assert next_fire_ms(record(driver, timer)) is None


def test_clock_steps_cause_no_duplicate_firings(driver: Driver, run: str) -> None:
    timer = arm(driver, run, "CATCH_UP")
    driver.apply(advance_ms=60_000)
    driver.apply(wall_ms=WALL_START_MS)
    driver.apply(wall_ms=WALL_START_MS + 60_000)
    assert fired(driver) == [timer]
    driver.apply(wall_ms=WALL_START_MS + 10 * 60_000)
    driver.apply(wall_ms=WALL_START_MS + 2 * 60_000)
    driver.settle_due()
    assert fired(driver) == [timer] * 10
    assert [row["fireAt"][14:16] for row in polled(driver, run)] == [f"{minute:02}" for minute in range(1, 11)]


def test_simultaneous_timers_fire_in_bounded_entries(many: Driver) -> None:
    run = many.do("scopes.create")["id"]
    made = [many.operation("timers.create", scope_id=run, every_seconds=3_600, missed="CATCH_UP")] * 500
    ids = [result["id"] for result in many.apply(made)]
    many.advance(4 * HOUR_MS)
    entries = 0
    while (due_ms := many.first.due_wall_ms) is not None and due_ms <= many.wall_ms:
        before = len(fired(many))
        many.apply()
        assert len(fired(many)) - before <= SWEPT_MAX
        entries += 1
    assert entries == -(-2_000 // SWEPT_MAX)
    assert fired(many) == sorted(ids) * 4, "all firings of one hour precede those of the next"


def test_ended_run_keeps_firings_until_it_is_purged(many: Driver) -> None:
    run = many.do("scopes.create")["id"]
    for _ in range(8):
        arm(many, run, "CATCH_UP")
    many.advance(100 * 60_000)
    many.settle_due()
    assert len(many.first.store.rows(FIRINGS)) == 800
    many.do("scopes.cancel", scope_id=run)
    many.apply(advance_ms=1)
    assert {row.state for row in many.first.store.rows(TIMERS).all()} == {"CANCELLED"}
    assert len(polled(many, run)) == 800
    many.advance(7 * DAY_MS)
    many.settle_due()
    assert (len(many.first.store.rows(TIMERS)), len(many.first.store.rows(FIRINGS))) == (0, 0)


@pytest.mark.parametrize("name", [None, "tick"])
def test_space_deletion_removes_timers_and_firings(many: Driver, name: str | None) -> None:
    run = many.do("scopes.create")["id"]
    call = {"scope_id": run, "every_seconds": 60, "missed": "CATCH_UP"}
    many.do("timers.create", **call) if name is None else many.do("timers.declare", name=name, **call)
    many.advance(100 * 60_000)
    many.settle_due()
    many.do("spaces.delete", space_id=many.space)
    for _ in range(20):
        many.apply(advance_ms=1)
    assert (len(many.first.store.rows(TIMERS)), len(many.first.store.rows(FIRINGS))) == (0, 0)
    assert many.space not in many.first.store.usage


def test_cancel_discards_unacked_firings(driver: Driver, run: str) -> None:
    timer = arm(driver, run, "CATCH_UP")
    driver.advance(100 * 60_000)
    driver.settle_due()
    token = polled(driver, run)[3]["token"]
    assert driver.do("timers.cancel", timer_id=timer)["state"] == "CANCELLED"
    assert polled(driver, run) == []
    assert driver.do("timers.ack", timer_id=timer, token=token).code == "CONFLICT"
    driver.apply(advance_ms=HOUR_MS)
    assert len(fired(driver)) == 100


def test_fired_timer_of_an_ended_run_can_be_cancelled(driver: Driver, run: str) -> None:
    timer = arm(driver, run, "CATCH_UP")
    driver.apply(advance_ms=60_000)
    driver.do("scopes.cancel", scope_id=run)
    driver.apply(advance_ms=1)
    assert driver.ask("timers.get", timer_id=timer)["state"] == "FIRED"
    assert driver.do("timers.cancel", timer_id=timer)["state"] == "CANCELLED"
    assert polled(driver, run) == []


def test_timer_is_retained_as_long_as_its_firings(driver: Driver, run: str) -> None:
    """A plan may keep ended timers for less time than firings."""
    timer = arm(driver, run, "CATCH_UP")
    driver.apply(advance_ms=60_000)
    driver.do("scopes.cancel", scope_id=run)
    driver.apply(advance_ms=1)
    driver.write(TIMERS, msgspec.structs.replace(record(driver, timer), forget_at_ms=driver.wall_ms + 1))
    driver.apply(advance_ms=1)
    assert driver.ask("timers.get", timer_id=timer)["state"] == "FIRED"
    (firing,) = driver.first.store.rows(FIRINGS).all()
    assert record(driver, timer).forget_at_ms == firing.fired_at_ms + ACK_TIMEOUT_MS + 1


def test_recent_acks_can_be_retried_in_any_order(driver: Driver, run: str) -> None:
    timer = arm(driver, run, "CATCH_UP")
    driver.advance((ACKS_KEPT + 1) * 60_000)
    driver.settle_due()
    tokens = [row["token"] for row in polled(driver, run)]
    for token in reversed(tokens):
        assert driver.do("timers.ack", timer_id=timer, token=token).status == 200
    first, *later = reversed(tokens)
    for token in later:
        assert driver.do("timers.ack", timer_id=timer, token=token)["state"] == "ARMED"
        assert driver.applied.touched == []
    assert driver.do("timers.ack", timer_id=timer, token=first).code == "CONFLICT", "too old to be recognized"


def test_full_space_allows_one_unacked_firing(driver: Driver) -> None:
    driver.space = driver.new_space("small", max_records=12)
    driver.actor = driver.key("small", "work", "read")
    run = driver.do("scopes.create")["id"]
    timer = arm(driver, run, "CATCH_UP")
    while driver.do("scopes.create").status == 201:
        pass
    driver.advance(10 * 60_000)
    driver.settle_due()
    (row,) = polled(driver, run)
    driver.do("timers.ack", timer_id=timer, token=row["token"])
    driver.advance(60_000)
    driver.settle_due()
    (row,) = polled(driver, run)
    assert row["fireAt"] == "2026-01-01T00:11:00.000Z"


def test_timer_of_an_ended_run_has_no_next_time(driver: Driver, run: str) -> None:
    """This holds immediately, before any cleanup step."""
    timer = arm(driver, run, "CATCH_UP")
    driver.apply(advance_ms=60_000)
    assert "nextFireAt" in driver.ask("timers.get", timer_id=timer).body
    driver.do("scopes.cancel", scope_id=run)
    assert "nextFireAt" not in driver.ask("timers.get", timer_id=timer).body
