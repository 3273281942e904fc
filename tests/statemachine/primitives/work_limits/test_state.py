"""Work limits: slot accounting, admission, and cleanup after the run ends."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from runstate_statemachine.core.context import Context
from runstate_statemachine.primitives.work_limits import state as work_limits
from runstate_statemachine.primitives.work_limits.state import LIMITS, SLOTS, WorkLimit
from runstate_statemachine.runs.state import RETENTION_MS, RUNS, TEARDOWNS
from runstate_statemachine.schema.errors import ApiError
from runstate_statemachine.schema.log_entry import SYSTEM
from tests.statemachine.support.driver import Driver


class Work:
    """A driver and a run with a work limit. Simulates the admissions that the tasks primitive makes."""

    def __init__(self, max_outstanding: int = 2) -> None:
        self.driver = Driver()
        self.run = str(self.driver.do("scopes.create")["id"])
        self.id = self.make(max_outstanding)

    def make(self, max_outstanding: int, run: str = "", name: str = "pipeline") -> str:
        given = {"name": name, "scope_id": run or self.run, "max_outstanding": max_outstanding}
        return str(self.driver.do("work-limits.create", **given)["id"])

    @property
    def limit(self) -> WorkLimit:
        return self.driver.first.store.rows(LIMITS)[self.id]

    def view(self) -> Any:
        return self.driver.first.view(self.driver.space, self.driver.actor)

    def has_room(self, task: str) -> bool:
        return work_limits.has_capacity(self.view(), self.limit, task)

    def change(self, what: Callable[[Context], object]) -> list[Any]:
        """Apply a change to both replicas, as an operation would. Return the topics touched in the first."""
        touched: list[Any] = []
        for replica in (self.driver.second, self.driver.first):
            space, wall_ms = self.driver.space, self.driver.wall_ms
            context = Context(replica.store, space, SYSTEM, 5, 0, wall_ms, position=0, entropy=bytes(16))
            what(context)
            touched = replica.store.commit()
        return touched

    def take(self, *tasks: str) -> list[Any]:
        limit = self.limit
        return self.change(lambda context: [work_limits.take(context, limit, task, self.run) for task in tasks])

    def free(self, *tasks: str) -> list[Any]:
        return self.change(lambda context: [work_limits.free(context, task) for task in tasks])

    def told(self) -> tuple[int, int]:
        """Return `maxOutstanding` and `outstanding` from the response."""
        found = self.driver.ask("work-limits.get", work_limit_id=self.id)
        return found["maxOutstanding"], found["outstanding"]


@pytest.fixture
def work() -> Work:
    return Work()


# ---------------------------------------------------------------------- slots


def test_admits_up_to_max_outstanding(work: Work) -> None:
    work.take("tsk_1", "tsk_2")
    assert work.told() == (2, 2)
    assert not work.has_room("tsk_3")
    with pytest.raises(AssertionError):
        work.take("tsk_3")
    work.driver.second.store.undo(0, 0)
    work.free("tsk_1")
    assert work.told() == (2, 1)
    assert work.has_room("tsk_3")


def test_a_task_keeps_its_slot_over_redeliveries(work: Work) -> None:
    work.take("tsk_1", "tsk_2")
    assert work.has_room("tsk_1")
    assert work.take("tsk_1") == []
    assert work.told() == (2, 2)


def test_freeing_a_slot_is_idempotent(work: Work) -> None:
    work.take("tsk_1")
    work.free("tsk_1")
    assert work.free("tsk_1", "tsk_unheard") == []
    assert work.told() == (2, 0)


def test_taking_and_freeing_a_slot_wakes_waiters(work: Work) -> None:
    topic = work_limits.topic(work.id)
    assert topic in work.take("tsk_1")
    assert topic in work.free("tsk_1")


def test_slot_in_a_second_limit_fails_an_assertion(work: Work) -> None:
    work.take("tsk_1")
    other = work.driver.first.store.rows(LIMITS)[work.make(5, name="other")]
    with pytest.raises(AssertionError):
        work.change(lambda context: work_limits.take(context, other, "tsk_1", work.run))
    work.driver.second.store.undo(0, 0)


def test_lowered_limit_admits_nothing_until_use_fits(work: Work) -> None:
    work.take("tsk_1", "tsk_2")
    work.driver.do("work-limits.change", work_limit_id=work.id, max_outstanding=1)
    assert work.told() == (1, 2)
    assert work.has_room("tsk_2"), "it keeps its own"
    work.free("tsk_1")
    assert not work.has_room("tsk_1")
    work.free("tsk_2")
    assert work.has_room("tsk_1")
    work.driver.do("work-limits.change", work_limit_id=work.id, max_outstanding=3)
    work.take("tsk_1", "tsk_2", "tsk_3")
    assert work.told() == (3, 3)


@pytest.mark.parametrize("seed", range(5))
def test_outstanding_matches_a_set_of_tasks(seed: int) -> None:
    random, work, outstanding = Random(seed), Work(3), set[str]()
    for _ in range(200):
        task = f"tsk_{random.randrange(8)}"
        if random.randrange(2):
            allowed = task in outstanding or len(outstanding) < 3
            assert work.has_room(task) is allowed
            if allowed:
                work.take(task)
                outstanding.add(task)
        else:
            work.free(task)
            outstanding.discard(task)
        assert work.told() == (3, len(outstanding))
    work.driver.apply()  # compares the replicas, one of them reloaded


# ---------------------------------------------------------------------- name resolution


def test_name_resolves_to_the_nearest_ancestors_limit(work: Work) -> None:
    driver = work.driver
    child = driver.do("scopes.create", parent_id=work.run)["id"]
    grandchild = driver.do("scopes.create", parent_id=child)["id"]
    beside = driver.do("scopes.create")["id"]
    rows = driver.first.store.rows(RUNS)
    assert work_limits.find_nearest(work.view(), rows[grandchild], "pipeline").id == work.id
    nearer = work.make(9, child)
    assert work_limits.find_nearest(work.view(), rows[grandchild], "pipeline").id == nearer
    assert work_limits.find_nearest(work.view(), rows[work.run], "pipeline").id == work.id
    for scope, name in ((beside, "pipeline"), (grandchild, "other")):
        with pytest.raises(ApiError, match="workLimit: ") as refused:
            work_limits.find_nearest(work.view(), rows[scope], name)
        assert refused.value.error.code == "NOT_FOUND"


# ---------------------------------------------------------------------- ended runs


def test_ended_run_deletes_its_limits_but_not_held_slots(work: Work) -> None:
    driver = work.driver
    child = driver.do("scopes.create", parent_id=work.run)["id"]
    work.make(1, child)
    work.take("tsk_1")
    driver.do("scopes.cancel", scope_id=work.run)
    driver.settle_due()
    store = driver.first.store
    assert (len(store.rows(LIMITS)), len(store.rows(SLOTS))) == (0, 1)
    work.free("tsk_1")
    assert len(store.rows(SLOTS)) == 0


def test_purged_run_removes_limits_and_slots(work: Work) -> None:
    work.take("tsk_1", "tsk_2")
    work.driver.do("scopes.complete", scope_id=work.run)
    work.driver.wall_ms += RETENTION_MS
    work.driver.settle_due()
    store = work.driver.first.store
    assert work.run not in store.rows(RUNS)
    assert (len(store.rows(LIMITS)), len(store.rows(SLOTS))) == (0, 0)


def test_space_deletion_removes_limits() -> None:
    driver = Driver()
    gone = driver.new_space("gone")
    actor = driver.key("boss", "work", "resource_config", space=gone)
    run = driver.do("scopes.create", space=gone, actor=actor)["id"]
    given: dict[str, Any] = {"name": "pipeline", "scope_id": run, "max_outstanding": 1}
    assert driver.do("work-limits.create", **given, space=gone, actor=actor).status == 201
    driver.do("spaces.delete", space_id=gone)
    driver.settle_due()
    assert len(driver.first.store.rows(LIMITS)) == 0
    assert gone not in driver.first.store.usage


# ---------------------------------------------------------------------- maximum number of limits


def test_limits_per_space_are_capped(work: Work, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(work_limits, "LIMITS_MAX", 2)
    driver, given = work.driver, {"scope_id": work.run, "max_outstanding": 1}
    assert driver.do("work-limits.create", name="b", **given).status == 201
    assert driver.do("work-limits.create", name="c", **given).code == "RESOURCE_EXHAUSTED"
    assert driver.do("work-limits.create", name="b", **given).status == 200


def test_limits_of_an_ended_run_stop_counting_in_the_same_entry(work: Work, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(work_limits, "LIMITS_MAX", 3)
    driver = work.driver
    child = driver.do("scopes.create", parent_id=work.run)["id"]
    other = driver.do("scopes.create")["id"]
    for name in ("a", "b"):
        work.make(1, child, name)
    _, made = driver.apply(
        [
            driver.operation("scopes.cancel", scope_id=work.run),
            driver.operation("work-limits.create", name="c", scope_id=other, max_outstanding=1),
        ]
    )
    assert made.status == 201
    assert len(driver.first.store.rows(TEARDOWNS)) == 1, "test setup: the cleanup must not have run yet"
    assert [one["name"] for one in driver.ask("work-limits.list")["workLimits"]] == ["c"]
