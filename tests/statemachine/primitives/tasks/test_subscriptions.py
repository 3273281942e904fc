"""Task subscriptions: counting, the limit, and deletion with the subscriber's run, the task's run or the task."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.tasks import subscriptions
from runstate_statemachine.primitives.tasks.subscriptions import CLEANUPS, STEP_RECORDS, SUBSCRIPTIONS
from runstate_statemachine.runs.state import RETENTION_MS
from tests.statemachine.support.driver import Driver

DAY_MS = 86_400_000


class Desk:
    """A driver with a run, a queue and a task."""

    def __init__(self) -> None:
        self.driver = Driver(checked=False, reload_every=5)
        self.run = self.new_run()
        self.box = str(self.driver.do("mailboxes.create", name="jobs")["id"])
        self.task = str(self.submit("a")["taskId"])

    def new_run(self) -> str:
        return str(self.driver.do("scopes.create")["id"])

    def submit(self, key: str, **given: Any) -> Any:
        return self.driver.do("tasks.submit", scope_id=self.run, mailbox_id=self.box, task_key=key, **given)

    def join(self, count: int, run: str = "", prefix: str = "s") -> Any:
        """Add that many subscribers and return the last response."""
        given = {"task_id": self.task, "scope_id": run or self.run}
        names = [f"{prefix}{number}" for number in range(count)]
        join = [self.driver.operation("tasks.join", subscriber_id=name, **given) for name in names]
        return [result for start in range(0, count, 256) for result in self.driver.apply(join[start : start + 256])][-1]

    def count(self) -> int:
        return int(self.driver.ask("tasks.get", task_id=self.task)["subscribers"])

    def kept(self) -> tuple[int, int]:
        """Count the stored subscriptions and deletion jobs."""
        store = self.driver.first.store
        return len(store.rows(SUBSCRIPTIONS)), len(store.rows(CLEANUPS))

    def end(self) -> None:
        self.driver.do("tasks.cancel", task_id=self.task)

    def pass_time(self, ms: int) -> None:
        self.driver.advance(ms)
        for _ in range(8):
            self.driver.apply(advance_ms=1)


@pytest.fixture
def desk() -> Desk:
    return Desk()


def test_subscribers_per_task_are_limited(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subscriptions, "SUBSCRIBERS_MAX", 3)
    desk.join(3)
    refused = desk.join(1, prefix="one more")
    assert (refused.code, desk.count()) == ("RESOURCE_EXHAUSTED", 3)
    assert f"job {desk.task} has reached the limit of 3 subscribers" in refused.message
    assert desk.join(3)["subscribers"] == 3, "existing subscribers can retry"
    assert desk.submit("a", subscriber_id="one more").code == "RESOURCE_EXHAUSTED"
    desk.driver.do("tasks.detach", task_id=desk.task, subscriber_id="s0")
    assert desk.join(1, prefix="one more")["subscribers"] == 3


def test_subscription_belongs_to_the_run_of_its_latest_join(desk: Desk) -> None:
    first, last = desk.new_run(), desk.new_run()
    desk.join(1, first)
    desk.join(1, last)
    desk.driver.do("scopes.cancel", scope_id=first)
    desk.pass_time(RETENTION_MS)
    assert desk.count() == 1
    desk.driver.do("scopes.cancel", scope_id=last)
    desk.pass_time(RETENTION_MS)
    assert desk.count() == 0


def test_purged_run_removes_all_subscriptions_to_its_task(desk: Desk) -> None:
    other = desk.new_run()
    desk.join(2 * STEP_RECORDS, other)
    desk.driver.do("scopes.cancel", scope_id=desk.run)
    desk.pass_time(RETENTION_MS)
    assert desk.kept() == (0, 0)
    assert desk.driver.ask("tasks.get", task_id=desk.task).code == "NOT_FOUND"


def test_purged_task_removes_all_its_subscriptions(desk: Desk) -> None:
    desk.join(2 * STEP_RECORDS)
    desk.end()
    assert desk.kept() == (2 * STEP_RECORDS, 1)
    days = 30  # result retention in runs that never end
    desk.pass_time((days - 1) * DAY_MS)
    desk.submit("a")  # another request extends its retention
    desk.pass_time(DAY_MS + 10)
    assert desk.count() == 2 * STEP_RECORDS
    desk.pass_time(days * DAY_MS)
    assert len(desk.driver.first.store.rows(MESSAGES)) == 0
    assert desk.kept() == (0, 0)


def test_subscription_to_an_ended_task_is_purged_with_it(desk: Desk) -> None:
    desk.end()
    assert desk.kept() == (0, 0)
    desk.join(1)
    assert desk.kept() == (1, 1)
    desk.pass_time(31 * DAY_MS)
    assert desk.kept() == (0, 0)
