"""Explanations for queued tasks: the position as seen by a worker that polls the root run."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from runstate_statemachine.diagnostics import explain
from tests.statemachine.support.driver import Driver

LEASE = {"holder": "ann", "holder_session": "s1", "lease_seconds": 3600}


class Queue:
    """A driver with a tree of runs, a queue and a full pool."""

    def __init__(self, mode: str = "WORK") -> None:
        self.driver = Driver(checked=False, reload_every=9)
        self.root = str(self.driver.do("scopes.create")["id"])
        self.runs = [self.root, *[self.below(self.root) for _ in range(2)]]
        self.box = str(self.driver.do("mailboxes.create", name="jobs", mode=mode)["id"])
        self.pool = str(self.driver.do("permits.create", name="gpu", units=1)["id"])
        self.held = self.driver.do("permits.acquire", permit_id=self.pool, scope_id=self.root, units=1, **LEASE)
        self._keys = 0

    def below(self, run: str) -> str:
        return str(self.driver.do("scopes.create", parent_id=run)["id"])

    def submit(self, run: str = "", *, blocked: bool = False, **given: Any) -> str:
        self._keys += 1
        wanted = {"requirements": {"pools": [{"name": "gpu"}]}} if blocked else {}
        arguments = {"scope_id": run or self.root, "mailbox_id": self.box, "task_key": f"k{self._keys}", **wanted}
        return str(self.driver.do("tasks.submit", **arguments, **given)["taskId"])

    def told(self, task: str) -> Any:
        return self.driver.ask("ops.explain", id=task).body

    def codes(self, task: str) -> list[str]:
        return [reason["code"] for reason in self.told(task)["reasons"]]

    def admit(self) -> str:
        """Admit a task through the root run and return it, or "" if there is none."""
        given = {"scope_id": self.root, "mailbox_id": self.box, "include_descendants": True}
        admitted = self.driver.do("tasks.admit", **given, **LEASE)
        return "" if admitted.status == 204 else str(admitted["taskId"])


@pytest.mark.parametrize("seed", range(6))
def test_task_reported_as_able_to_start_is_admitted_next(seed: int) -> None:
    random, queue = Random(seed), Queue()
    tasks = [
        queue.submit(random.choice(queue.runs), blocked=bool(random.randrange(2)), priority=random.randrange(3))
        for _ in range(20)
    ]
    cancelled = random.choice(queue.runs[1:])
    queue.driver.do("scopes.cancel", scope_id=cancelled)
    while True:
        told = {task: queue.told(task) for task in tasks}
        waiting = {task: said for task, said in told.items() if said["state"] == "PENDING"}
        assert sorted(said["position"] for said in waiting.values()) == list(range(1, len(waiting) + 1))
        taken = [task for task in waiting if queue.codes(task) == ["TAKE"]]
        lines = {task: said["reasons"][0]["ahead"] for task, said in waiting.items() if queue.codes(task) == ["LINE"]}
        assert len(taken) <= 1
        assert sorted(lines.values()) == list(range(1, len(lines) + 1)), "the tasks that could start, in order"
        admitted = queue.admit()
        assert [admitted] == taken or (not admitted and not taken)
        if not admitted:
            break
        assert queue.codes(admitted) == ["OWNED"]
    assert all(queue.codes(task) == ["UNITS"] for task in waiting)
    queue.driver.do("grants.release", grant_id=queue.held["grantId"], token=queue.held["token"])
    first = min(waiting, key=lambda task: waiting[task]["position"], default="")
    assert queue.admit() == first


def test_position_stops_at_the_lane_scan_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(explain, "LANES_MAX", 3)
    queue = Queue()
    for _ in range(6):
        queue.submit(queue.below(queue.root), blocked=True)
        queue.submit(queue.root, blocked=True)
    last = queue.submit()
    assert queue.told(last)["position"] <= 10
    assert queue.codes(last) == ["TAKE"]


def test_task_of_another_space_is_not_found() -> None:
    queue = Queue()
    task = queue.submit()
    space = queue.driver.new_space("other")
    actor = queue.driver.key("other", "read", space=space)
    assert queue.driver.ask("ops.explain", id=task, space=space, actor=actor).code == "NOT_FOUND"


def test_tells_busy_workers_from_absent_ones() -> None:
    queue = Queue()
    first, second = (queue.submit(run) for run in queue.runs[1:])
    unserved = queue.submit(str(queue.driver.do("scopes.create")["id"]))

    def why(task: str) -> str:
        return str(queue.told(task)["reasons"][0]["message"])

    assert "no worker has polled" in why(first)
    queue.admit()
    queue.driver.apply(advance_ms=60_000)
    assert "the workers are busy" in why(second)
    assert "no worker has polled" in why(unserved)
    queue.driver.do("tasks.cancel", task_id=first)
    assert "waits for the next poll" in why(second)
    queue.driver.apply(advance_ms=30_000)
    assert "no worker has polled" in why(second)
