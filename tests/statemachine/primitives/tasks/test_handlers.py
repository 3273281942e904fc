"""Long polls on a task: when they are re-evaluated and when they return."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.core.declarations import OPERATIONS, QUERIES
from runstate_statemachine.diagnostics.tasks.queries import GetTask
from runstate_statemachine.primitives.tasks.admission import AdmitTask
from tests.statemachine.support.driver import Driver

LEASE = {"holder": "ann", "holder_session": "s1"}


class Desk:
    """A driver with a nested run, a queue and a task."""

    def __init__(self) -> None:
        self.driver = Driver()
        self.root = str(self.driver.do("scopes.create")["id"])
        self.run = str(self.driver.do("scopes.create", parent_id=self.root)["id"])
        self.box = str(self.driver.do("mailboxes.create", name="jobs")["id"])
        self.task = self.submit("a")

    def submit(self, key: str, **given: Any) -> str:
        arguments = {"scope_id": self.run, "mailbox_id": self.box, "task_key": key, **given}
        return str(self.driver.do("tasks.submit", **arguments)["taskId"])

    def admit(self) -> Any:
        return self.driver.do("tasks.admit", scope_id=self.run, mailbox_id=self.box, **LEASE)

    def woken(self, what: str, **given: Any) -> bool:
        """Return whether the call wakes a long poll on the task."""
        query, view = QUERIES["tasks.get"], self.driver.first.view(self.driver.space, self.driver.actor)
        assert query.topics is not None
        topics = set(query.topics(view, GetTask(task_id=self.task)))
        assert not self.driver.do(what, **given).code
        return not topics.isdisjoint(self.driver.applied.touched)

    def settled(self, *, started: bool = False) -> bool:
        query = QUERIES["tasks.get"]
        assert query.settled is not None
        machine = self.driver.first
        request = GetTask(task_id=self.task, started=started)
        answer = machine.query("tasks.get", request, self.driver.space, self.driver.actor)
        return bool(query.settled(answer))


@pytest.fixture
def desk() -> Desk:
    return Desk()


def test_long_poll_returns_on_end_or_optionally_on_start(desk: Desk) -> None:
    assert not desk.settled()
    assert not desk.settled(started=True)
    assert desk.woken("tasks.admit", scope_id=desk.run, mailbox_id=desk.box, **LEASE)
    assert not desk.settled()
    assert desk.settled(started=True)
    assert desk.woken("tasks.cancel", task_id=desk.task)
    assert desk.settled()
    assert desk.settled(started=True)


def test_long_poll_of_a_pending_task_returns_when_an_ancestor_run_ends(desk: Desk) -> None:
    assert desk.woken("scopes.cancel", scope_id=desk.root)
    assert desk.settled(), "even before the record is updated"


def test_long_poll_of_a_running_task_continues_when_its_run_ends(desk: Desk) -> None:
    held = desk.admit()
    assert desk.woken("scopes.complete", scope_id=desk.run)
    assert not desk.settled()
    assert desk.woken("messages.complete", message_id=held["messageId"], token=held["token"])
    assert desk.settled()


def test_other_tasks_and_subscribers_do_not_wake_a_long_poll(desk: Desk) -> None:
    other = desk.submit("b")
    assert not desk.woken("tasks.cancel", task_id=other)
    assert not desk.woken("tasks.join", task_id=desk.task, subscriber_id="s", scope_id=desk.root)
    assert not desk.woken("tasks.detach", task_id=desk.task, subscriber_id="s")


def test_admission_polls_for_the_same_work_share_a_group(desk: Desk) -> None:
    park = OPERATIONS["tasks.admit"].park
    assert park is not None

    def crowd(**given: Any) -> Any:
        asked = {"scope_id": desk.run, "mailbox_id": desk.box, "holder": "h", "holder_session": "s", **given}
        return park.group(AdmitTask(**asked))

    assert crowd() == crowd(holder="other", lease_seconds=7, wait_ms=5)
    assert len({crowd(), crowd(scope_id=desk.root), crowd(mailbox_id="mbx_x"), crowd(include_descendants=True)}) == 4


def test_offer_and_admission_both_reject_an_ended_run(desk: Desk) -> None:
    driver = desk.driver
    asked = {"scope_id": desk.run, "mailbox_id": desk.box, **LEASE}
    driver.do("scopes.complete", scope_id=desk.run)
    with pytest.raises(Exception, match="is COMPLETED and delivers no more messages or jobs"):
        driver.first.offer("tasks.admit", AdmitTask(**asked), driver.space, driver.actor)
    assert driver.do("tasks.admit", **asked).code == "SCOPE_CANCELLED"


def test_pages_list_every_task_once(desk: Desk) -> None:
    driver = desk.driver
    for number in range(7):
        desk.submit(f"k{number}")
    driver.do("tasks.cancel", task_id=desk.task)
    for given in ({}, {"scope_id": desk.run}, {"mailbox_id": desk.box}, {"state": "PENDING"}):
        found, cursor = [], None
        while True:
            more = {} if cursor is None else {"cursor": cursor}
            page = driver.ask("tasks.list", limit=3, **given, **more)
            found += [task["taskKey"] for task in page["tasks"]]
            cursor = page["nextCursor"]
            if cursor is None:
                break
        assert found == [*([] if "state" in given else ["a"]), *[f"k{number}" for number in range(7)]]
    assert driver.ask("tasks.list", cursor="x").code == "VALIDATION_FAILED"
