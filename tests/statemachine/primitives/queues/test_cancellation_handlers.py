"""`work.watch` wakes when work should stop, and for nothing else."""

import pytest

from runstate_statemachine.core.declarations import QUERIES
from runstate_statemachine.primitives.queues.operations.cancellation_handlers import WatchWork
from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.driver import Driver


class Watched:
    """A running task in the run of a group, and the topics of a watch of it."""

    def __init__(self):
        self.driver = driver = Driver()
        self.root = driver.do("scopes.create")["id"]
        self.parent = driver.do("scopes.create", parent_id=self.root)["id"]
        queue = driver.do("mailboxes.create", name="jobs")["id"]
        group = driver.do("groups.create", parent_scope_id=self.parent, mailbox_id=queue, condition="ALL_TERMINAL")
        self.run = group["scopeId"]
        deadline = time_text(driver.first.wall_now_ms + 20_000)
        driver.do("tasks.submit", scope_id=self.run, mailbox_id=queue, task_key="k", input=1, deadline=deadline)
        self.job = driver.do(
            "tasks.admit",
            scope_id=self.root,
            mailbox_id=queue,
            holder="ann",
            holder_session="s",
            include_descendants=True,
        )
        self.lease = {"message_id": self.job["messageId"], "token": self.job["token"]}

    def start(self, **fields):
        self.fields = fields
        self.topics = QUERIES["work.watch"].topics(self.driver.first.view(self.driver.space, b""), WatchWork(**fields))
        assert self.read() == {"messages": [], "scopes": []}

    def read(self):
        return self.driver.ask("work.watch", **self.fields).body

    @property
    def is_woken(self):
        return not set(self.topics).isdisjoint(self.driver.applied.touched)


@pytest.mark.parametrize(
    ("stop", "reason"),
    [
        (lambda work: work.driver.do("tasks.cancel", task_id=work.job["taskId"], reason="too late"), "too late"),
        (lambda work: work.driver.do("tasks.cancel", task_id=work.job["taskId"], by_group=True), "no longer needed"),
        (lambda work: work.driver.do("scopes.cancel", scope_id=work.parent), "its run has ended"),
        (lambda work: (work.driver.advance(20_000), work.driver.apply()), "deadline has passed"),
    ],
)
def test_watch_wakes_when_a_delivery_should_stop(stop, reason):
    work = Watched()
    work.start(message_ids=[work.job["messageId"]])
    stop(work)
    assert work.is_woken
    (cancelled,) = work.read()["messages"]
    assert reason in cancelled["message"]


@pytest.mark.parametrize(("action", "state"), [("cancel", "CANCELLED"), ("complete", "COMPLETED")])
def test_watch_wakes_when_an_ancestor_of_a_run_ends(action, state):
    work = Watched()
    work.start(scope_ids=[work.root, work.run])
    work.driver.do(f"scopes.{action}", scope_id=work.parent)
    assert work.is_woken
    assert work.read()["scopes"] == [{"scopeId": work.run, "effective": state}]


def test_progress_and_completion_do_not_wake_a_watch():
    work = Watched()
    work.start(message_ids=[work.job["messageId"]], scope_ids=[work.run])
    work.driver.advance(10_000)
    for name, fields in [
        ("messages.renew", work.lease),
        ("scopes.create", {"parent_id": work.run}),
        ("messages.complete", work.lease),
    ]:
        work.driver.do(name, **fields)
        assert not work.is_woken, name
    assert work.read() == {"messages": [], "scopes": []}


def test_work_of_another_space_looks_like_unknown_work():
    work = Watched()
    work.driver.do("tasks.cancel", task_id=work.job["taskId"])
    view = work.driver.first.view(work.driver.new_space("other"), b"")
    found = QUERIES["work.watch"].handle(view, WatchWork((work.job["messageId"],), (work.run, "scp_unknown")))
    assert (found.messages, [run.effective for run in found.scopes]) == ([], [None, None])
