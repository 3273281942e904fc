"""Operations on barriers: responses, retries and long polls."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from runstate_statemachine.core.declarations import QUERIES
from runstate_statemachine.primitives.barriers.handlers import BarrierAwaited, BarrierView, GetBarrier
from tests.statemachine.support.driver import Driver, Result


@pytest.fixture
def run(driver: Driver) -> str:
    return str(driver.do("scopes.create")["id"])


def declare(driver: Driver, run: str, name: str = "ready", **more: Any) -> Result:
    return driver.do("barriers.declare", name=name, scope_id=run, **more)


def arrive(driver: Driver, barrier: str, *keys: str) -> list[Result]:
    return driver.apply(
        [driver.operation("barriers.arrive", barrier_id=barrier, arrival_key=key, idempotency=None) for key in keys]
    )


def asked(driver: Driver, barrier: str, **more: Any) -> BarrierView:
    """Return the query result from which a node decides whether to wait."""
    answer = driver.first.query("barriers.get", GetBarrier(barrier_id=barrier, **more), driver.space, driver.actor)
    assert isinstance(answer, BarrierView)
    return answer


def settled(answer: BarrierView) -> bool:
    judge = QUERIES["barriers.get"].settled
    assert judge is not None
    return judge(answer)


def test_declare_is_idempotent_by_name(driver: Driver, run: str) -> None:
    made = declare(driver, run, target=2)
    assert made.status == 201
    again = driver.apply([driver.operation("barriers.declare", name="ready", scope_id=run, target=2)] * 3)
    assert {(result.status, result["id"]) for result in again} == {(200, made["id"])}
    assert not driver.applied.touched


def test_two_declarations_in_one_entry_share_a_barrier(driver: Driver, run: str) -> None:
    one, two = driver.apply([driver.operation("barriers.declare", name="ready", scope_id=run, target=2)] * 2)
    assert (one.status, two.status, one["id"]) == (201, 200, two["id"])


@pytest.mark.parametrize("name", ["a/b", "größe %2F", "x" * 256])
def test_names_are_any_text(driver: Driver, run: str, name: str) -> None:
    made = declare(driver, run, name, target=1)
    assert (made["name"], declare(driver, run, name)["id"]) == (name, made["id"])


@pytest.mark.parametrize("name", ["", ".", "..", "\0", "x" * 257, None, 7])
def test_rejects_invalid_names(driver: Driver, run: str, name: Any) -> None:
    assert declare(driver, run, name, target=1).code == "VALIDATION_FAILED"


@pytest.mark.parametrize("target", [0, -1, 100_001, 2.0, True, "2", None])
def test_rejects_invalid_targets(driver: Driver, run: str, target: Any) -> None:
    assert driver.do("barriers.create", scope_id=run, target=target).code == "VALIDATION_FAILED"


def test_duplicate_arrivals_in_one_entry_count_once(driver: Driver, run: str) -> None:
    driver.checked = driver.first.checked = False
    barrier = declare(driver, run, target=300)["id"]
    keys = [f"k{number % 300}" for number in range(500)]
    results = arrive(driver, barrier, *keys)
    assert {result.status for result in results} == {200}
    assert [result["arrived"] for result in results] == [*range(1, 301), *[300] * 200]


def test_a_poll_waits_for_the_epoch_that_it_saw_first(driver: Driver, run: str) -> None:
    barrier = declare(driver, run, target=1)["id"]
    first = asked(driver, barrier)
    assert not settled(first)
    again = QUERIES["barriers.get"].again
    assert again is not None
    request = again(GetBarrier(barrier_id=barrier, wait_ms=1_000), first)
    assert request == GetBarrier(barrier_id=barrier, wait_ms=1_000, epoch=1)
    # The poll must settle even though the barrier is released and reset before the query runs again.
    driver.apply(
        [
            driver.operation("barriers.arrive", barrier_id=barrier, arrival_key="ann"),
            driver.operation("barriers.reset", barrier_id=barrier),
        ]
    )
    assert settled(asked(driver, barrier, epoch=1))
    assert not settled(asked(driver, barrier, epoch=2))
    assert again(GetBarrier(barrier_id=barrier, epoch=7), first).epoch == 7


def test_a_poll_may_wait_for_a_later_epoch(driver: Driver, run: str) -> None:
    barrier = declare(driver, run, target=1)["id"]
    arrive(driver, barrier, "ann")
    assert settled(asked(driver, barrier))
    assert not settled(asked(driver, barrier, epoch=2))
    driver.do("barriers.reset", barrier_id=barrier)
    assert not settled(asked(driver, barrier, epoch=2))
    arrive(driver, barrier, "ann")
    assert settled(asked(driver, barrier, epoch=2))


def test_long_poll_ends_when_an_ancestor_run_ends(driver: Driver, run: str) -> None:
    child = driver.do("scopes.create", parent_id=run)["id"]
    barrier = declare(driver, child, target=2)["id"]
    request = GetBarrier(barrier_id=barrier, wait_ms=1_000)
    topics = QUERIES["barriers.get"].topics
    assert topics is not None
    waits_for = set(topics(driver.first.view(driver.space, driver.actor), request))
    assert not settled(asked(driver, barrier))
    driver.do("scopes.cancel", scope_id=run)
    assert waits_for.intersection(driver.applied.touched)
    answer = asked(driver, barrier, epoch=5)
    assert (answer.state, settled(answer)) == ("CANCELLED", True)


def test_unsettled_long_poll_response_has_no_extra_fields(driver: Driver, run: str) -> None:
    barrier = declare(driver, run, target=2)["id"]
    answer = asked(driver, barrier)
    assert isinstance(answer, BarrierAwaited)
    plain = msgspec.json.decode(msgspec.json.encode(answer))
    assert plain == {
        "id": barrier,
        "scopeId": run,
        "target": 2,
        "arrived": 0,
        "epoch": 1,
        "state": "OPEN",
        "name": "ready",
    }


def test_barrier_of_another_space_is_not_found(driver: Driver, run: str) -> None:
    barrier = declare(driver, run, target=2)["id"]
    driver.space = driver.new_space("other")
    driver.actor = driver.key("other", "work", "read")
    assert driver.ask("barriers.get", barrier_id=barrier).code == "NOT_FOUND"
    assert driver.do("barriers.arrive", barrier_id=barrier, arrival_key="ann").code == "NOT_FOUND"
    assert driver.do("barriers.reset", barrier_id=barrier).code == "NOT_FOUND"
    assert declare(driver, run, target=2).code == "NOT_FOUND"
