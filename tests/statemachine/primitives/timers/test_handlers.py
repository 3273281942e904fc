"""Operations on timers: responses, long polls and reported times."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.core.declarations import QUERIES
from runstate_statemachine.primitives.timers.handlers import DeclareTimer, GetTimer, PollTimers
from tests.statemachine.support.driver import WALL_START_MS, Driver, Result


@pytest.fixture
def run(driver: Driver) -> str:
    return str(driver.do("scopes.create")["id"])


def declare(driver: Driver, run: str, name: str = "nap", **more: Any) -> Result:
    return driver.do("timers.declare", name=name, scope_id=run, **more)


def waits(driver: Driver, name: str, request: GetTimer | PollTimers) -> set[Any] | None:
    """Return the topics that a long poll waits on, or None if it is settled."""
    declared = QUERIES[name]
    assert declared.settled is not None
    assert declared.topics is not None
    if declared.settled(driver.first.query(name, request, driver.space, driver.actor)):
        return None
    return set(declared.topics(driver.first.view(driver.space, driver.actor), request))


def test_declare_is_idempotent_by_name(driver: Driver, run: str) -> None:
    made = declare(driver, run, after_seconds=60)
    assert made.status == 201
    assert made.body == {
        "id": made["id"],
        "scopeId": run,
        "state": "ARMED",
        "fireAt": "2026-01-01T00:01:00.000Z",
        "now": "2026-01-01T00:00:00.000Z",
        "name": "nap",
    }
    again = driver.apply([driver.operation("timers.declare", name="nap", scope_id=run, after_seconds=5)] * 3)
    assert {(result.status, result["id"], result["fireAt"]) for result in again} == {(200, made["id"], made["fireAt"])}
    assert not driver.applied.touched


@pytest.mark.parametrize("name", ["a/b", "größe %2F", "x" * 256])
def test_names_are_any_text(driver: Driver, run: str, name: str) -> None:
    made = declare(driver, run, name, after_seconds=60)
    assert (made["name"], declare(driver, run, name)["id"]) == (name, made["id"])


@pytest.mark.parametrize("seconds", [-1, 315_360_001, 1.0, True, "1", 2**70])
def test_rejects_invalid_after_seconds(driver: Driver, run: str, seconds: Any) -> None:
    assert declare(driver, run, after_seconds=seconds).code == "VALIDATION_FAILED"
    assert driver.do("timers.create", scope_id=run, after_seconds=seconds).code == "VALIDATION_FAILED"


def test_retried_create_returns_the_same_timer(driver: Driver, run: str) -> None:
    call = {"scope_id": run, "after_seconds": 60, "idempotency": ("K", b"f")}
    first, again = driver.do("timers.create", **call), driver.do("timers.create", **call)
    assert (again.replayed, again.body) == (True, first.body)


def test_ack_is_idempotent_and_valid_only_for_its_timer(driver: Driver, run: str) -> None:
    made = declare(driver, run, after_seconds=0)
    acks = [driver.operation("timers.ack", timer_id=made["id"], token=made["token"])] * 3
    assert [result["state"] for result in driver.apply(acks)] == ["ACKED"] * 3
    other = declare(driver, run, "other", after_seconds=0)
    crossed = driver.do("timers.ack", timer_id=other["id"], token=made["token"])
    assert crossed.code == "CONFLICT", "never STALE_CLAIM"


# ---------------------------------------------------------------------- long polls


def test_long_poll_wakes_only_on_a_firing_in_its_run(driver: Driver, run: str) -> None:
    declare(driver, run, after_seconds=60)
    other = driver.do("scopes.create")["id"]
    request = PollTimers(scope_id=run, wait_ms=1_000)
    topics = waits(driver, "timers.poll", request)
    assert topics is not None
    declare(driver, run, "later", after_seconds=90)
    assert topics.isdisjoint(driver.applied.touched)
    declare(driver, other, after_seconds=0)
    assert topics.isdisjoint(driver.applied.touched)
    driver.apply(advance_ms=60_000)
    assert topics.intersection(driver.applied.touched)
    assert waits(driver, "timers.poll", request) is None


def test_a_poll_ends_with_its_run(driver: Driver, run: str) -> None:
    child = driver.do("scopes.create", parent_id=run)["id"]
    request = PollTimers(scope_id=child, wait_ms=1_000)
    topics = waits(driver, "timers.poll", request)
    assert topics is not None
    driver.do("scopes.complete", scope_id=run)
    assert topics.intersection(driver.applied.touched)
    assert waits(driver, "timers.poll", request) is None
    assert driver.ask("timers.poll", scope_id=child).body == {"timers": [], "scopeState": "COMPLETED"}


def test_long_poll_of_one_timer_ignores_other_timers(driver: Driver, run: str) -> None:
    timer = declare(driver, run, after_seconds=60)["id"]
    request = GetTimer(timer_id=timer, wait_ms=1_000)
    topics = waits(driver, "timers.get", request)
    assert topics is not None
    other = declare(driver, run, "other", after_seconds=0)
    driver.do("timers.ack", timer_id=other["id"], token=other["token"])
    assert topics.isdisjoint(driver.applied.touched)
    driver.apply(advance_ms=60_000)
    assert topics.intersection(driver.applied.touched)
    assert waits(driver, "timers.get", request) is None


# ---------------------------------------------------------------------- current time


def test_response_has_the_nodes_current_time(driver: Driver, run: str) -> None:
    """The last entry may be old. A client that sleeps until `fireAt` counts from `now`."""
    made = declare(driver, run, after_seconds=60)
    machine = driver.first
    machine.read_wall_ms = lambda: WALL_START_MS + 59_500
    for answer in (
        machine.query("timers.get", GetTimer(timer_id=made["id"]), driver.space, driver.actor),
        machine.look_up("timers.declare", DeclareTimer(name="nap", scope_id=run), driver.space, driver.actor),
    ):
        assert (answer.state, answer.now) == ("ARMED", "2026-01-01T00:00:59.500Z")
    # `now` is only informational. A timer has fired only once the log says so.
    machine.read_wall_ms = lambda: WALL_START_MS + 60_500
    answer = machine.query("timers.get", GetTimer(timer_id=made["id"]), driver.space, driver.actor)
    assert (answer.state, answer.now) == ("ARMED", "2026-01-01T00:01:00.500Z")
    machine.read_wall_ms = lambda: 0
    answer = machine.query("timers.get", GetTimer(timer_id=made["id"]), driver.space, driver.actor)
    assert answer.now == "2026-01-01T00:00:00.000Z", "never earlier than the log's time"


def test_timer_of_another_space_is_not_found(driver: Driver, run: str) -> None:
    made = declare(driver, run, after_seconds=0)
    driver.space = driver.new_space("other")
    driver.actor = driver.key("other", "work", "read")
    assert driver.ask("timers.get", timer_id=made["id"]).code == "NOT_FOUND"
    assert driver.ask("timers.poll", scope_id=run).code == "NOT_FOUND"
    assert driver.do("timers.ack", timer_id=made["id"], token=made["token"]).code == "NOT_FOUND"
    assert driver.do("timers.cancel", timer_id=made["id"]).code == "NOT_FOUND"
    assert declare(driver, run, after_seconds=0).code == "NOT_FOUND"


def test_a_new_timer_takes_the_name_of_a_cancelled_one(driver: Driver, run: str) -> None:
    old = declare(driver, run, every_seconds=60)["id"]
    driver.do("timers.cancel", timer_id=old)
    assert declare(driver, run)["id"] == old
    assert declare(driver, run, every_seconds=60, missed="SKIP", cron="* * * * *").code == "VALIDATION_FAILED"
    new = declare(driver, run, every_seconds=30 * 86_400)
    assert (new.status, new["state"]) == (201, "ARMED")
    driver.do("timers.cancel", timer_id=old)  # a retry does not affect the new timer
    found = driver.ask("timers.get", timer_id=old)
    assert (found["name"], found["state"]) == ("nap", "CANCELLED")

    driver.advance(7 * 86_400_000)
    driver.settle_due()
    assert driver.ask("timers.get", timer_id=old).code == "NOT_FOUND"
    assert (declare(driver, run)["id"], declare(driver, run)["state"]) == (new["id"], "ARMED")


def test_a_timer_cancelled_at_level_2_keeps_its_name_until_level_3() -> None:
    driver = Driver(feature_level=2)
    run = driver.do("scopes.create")["id"]
    old = declare(driver, run, every_seconds=60)["id"]
    driver.do("timers.cancel", timer_id=old)
    assert declare(driver, run, every_seconds=60)["id"] == old
    conflict = declare(driver, run, every_seconds=90)
    assert conflict.code == "CONFLICT"
    driver.raise_feature_level(3)
    assert declare(driver, run, every_seconds=90).status == 201
