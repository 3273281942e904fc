"""Suspects: a job that kills its worker does not use up the attempts of the jobs beside it."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.primitives.queues.suspects import ISOLATION_MS
from tests.statemachine.support.driver import Driver


class Jobs:
    """A queue of tasks in a new run."""

    def __init__(self, driver: Driver, *keys: str, name: str = "resize", attempts: int = 3, mode: str = "WORK") -> None:
        self.driver = driver
        box = driver.do("mailboxes.create", name=name, mode=mode, max_attempts=attempts)["id"]
        self.at = {"scope_id": driver.do("scopes.create")["id"], "mailbox_id": box}
        self.ids = {key: self.submit(key) for key in keys}
        self.leases: dict[str, dict[str, Any]] = {}

    def submit(self, key: str) -> str:
        return str(self.driver.do("tasks.submit", task_key=key, **self.at)["taskId"])

    def admit(self, session: str, seconds: int = 5) -> list[str]:
        """Admit up to four tasks, and return their keys."""
        worker = {"holder": "ann", "holder_session": session, "lease_seconds": seconds}
        admitted = self.driver.do("tasks.admit-many", max_tasks=4, **worker, **self.at)
        tasks = [] if admitted.status == 204 else admitted["tasks"]
        self.leases |= {task["taskKey"]: {"message_id": task["messageId"], "token": task["token"]} for task in tasks}
        return [task["taskKey"] for task in tasks]

    def crash(self, times: int = 1) -> None:
        for _ in range(times):
            assert self.admit("doomed")
            self.driver.advance(5_000)

    def end(self, key: str, how: str = "complete", **fields: Any) -> None:
        assert self.driver.do(f"messages.{how}", **self.leases[key], **fields).status == 200


@pytest.mark.parametrize("attempts", [2, 3, 5])
@pytest.mark.parametrize("keys", [("huge", "a", "b", "c"), ("a", "b", "huge", "c")])
def test_only_the_job_that_kills_its_worker_fails(driver: Driver, keys: tuple[str, ...], attempts: int) -> None:
    jobs, restarts = Jobs(driver, *keys, attempts=attempts), 0
    while running := jobs.admit(f"s{restarts}"):
        if "huge" in running:
            driver.advance(5_000)
            restarts += 1
        else:
            for key in running:
                jobs.end(key)
    states = {key: driver.ask("tasks.get", task_id=id_)["state"] for key, id_ in jobs.ids.items()}
    assert states == {"huge": "FAILED", "a": "SUCCEEDED", "b": "SUCCEEDED", "c": "SUCCEEDED"}


def test_jobs_run_together_after_one_crash(driver: Driver) -> None:
    jobs = Jobs(driver, "a", "b", "c")
    jobs.crash()
    assert jobs.admit("s1") == ["a", "b", "c"]


def test_worker_gets_one_suspect_across_queues_and_other_jobs_beside_it(driver: Driver) -> None:
    jobs, others = Jobs(driver, "a", "b", "c"), Jobs(driver, "x", name="other")
    jobs.crash(2)
    others.crash(2)
    jobs.submit("new")
    assert (jobs.admit("s1"), others.admit("s1")) == (["a", "new"], [])
    assert (jobs.admit("s2"), others.admit("s3")) == (["b"], ["x"])
    (reason,) = driver.ask("ops.explain", id=jobs.ids["c"])["reasons"]
    assert "waits for a worker that is running no other such job" in reason["message"]


def test_rollback_keeps_a_suspect_and_nack_clears_it(driver: Driver) -> None:
    jobs = Jobs(driver, "a", "b", "c", attempts=5)
    jobs.crash(2)
    assert jobs.admit("s1") == ["a"]
    jobs.end("a", "take-back")
    assert jobs.admit("s1") == ["a"]
    jobs.end("a", "nack", retry=True)
    assert jobs.admit("s1") == ["a", "b"]


def test_long_running_suspect_lets_one_more_start(driver: Driver) -> None:
    jobs = Jobs(driver, "parent", "child", "other")
    jobs.crash(2)
    assert jobs.admit("s1", seconds=3_600) == ["parent"]
    driver.advance(ISOLATION_MS - 1)
    assert jobs.admit("s1") == []
    driver.advance(1)
    assert jobs.admit("s1") == ["child"]


def test_held_back_suspect_keeps_its_position_in_an_inbox(driver: Driver) -> None:
    jobs, inbox = Jobs(driver, "a"), Jobs(driver, "first", "second", name="inbox", mode="INBOX")
    jobs.crash(2)
    inbox.crash(2)
    assert (jobs.admit("s1"), inbox.admit("s1")) == (["a"], [])
    jobs.end("a")
    assert inbox.admit("s1") == ["first"]
