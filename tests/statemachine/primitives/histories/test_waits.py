"""A message ends a postponement if an open wait has its topic, and ends no other delay."""

import pytest

from runstate_statemachine.primitives.histories.waits import MESSAGES_READ_MAX, WAITS_READ_MAX
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from tests.statemachine.primitives.histories.test_state import DAY_MS, Job, finish_sweeps
from tests.statemachine.support.driver import Driver

APPROVAL = {"kind": "wait", "name": "approval"}


class Waiter(Job):
    def send(self, topic):
        return self.driver.do("tasks.send", task_id=self.id, topic=topic, data=True)["number"]

    def postpone(self):
        assert not self.driver.do("messages.postpone", delay_ms=DAY_MS, **self.delivery).code

    def back_off(self):
        assert not self.driver.do("messages.nack", retry=True, delay_ms=600_000, **self.delivery).code

    @property
    def is_ready(self):
        return {"READY": True, "DELAYED": False}[
            self.driver.first.store.rows(MESSAGES)[self.delivery["message_id"]].state
        ]


@pytest.fixture
def job():
    return Waiter(Driver(reload_every=1))


@pytest.mark.parametrize(
    ("wait", "topic", "wakes"),
    [
        (APPROVAL, "approval", True),
        (APPROVAL, "chat", False),
        ({"kind": "wait", "name": "no, yes", "topics": ["no", "yes"]}, "yes", True),
        ({"kind": "wait", "name": "no, yes", "topics": ["no", "yes"]}, "no, yes", False),
        ({"kind": "wait"}, "chat", True),
        ({"kind": "step", "name": "approval"}, "approval", False),
    ],
)
@pytest.mark.parametrize("order", ["send wait postpone", "wait send postpone", "wait postpone send"])
def test_message_wakes_only_a_wait_for_its_topic(job, wait, topic, wakes, order):
    actions = {"send": lambda: job.send(topic), "wait": lambda: job.append(wait), "postpone": job.postpone}
    for action in order.split():
        actions[action]()
    assert job.is_ready == wakes


@pytest.mark.parametrize("how", ["timed out", "discarded"])
def test_message_for_a_closed_wait_leaves_the_postponement(job, how):
    job.append(APPROVAL)
    job.append({"kind": "outcome", "ends": 1}) if how == "timed out" else job.append(discard=[1])
    job.postpone()
    job.send("approval")
    assert not job.is_ready


def test_received_message_leaves_the_next_wait_on_its_topic(job):
    job.append(APPROVAL, {"kind": "outcome", "ends": 1, "receives": job.send("approval")}, APPROVAL)
    job.postpone()
    assert not job.is_ready


def test_message_wakes_once_if_the_worker_does_not_reach_the_wait(job):
    job.append(APPROVAL)
    job.send("approval")
    job.postpone()
    job.admit()
    job.postpone()
    assert not job.is_ready


def test_messages_leave_a_backoff_that_wake_ends(job):
    job.append(APPROVAL)
    job.send("approval")
    job.back_off()
    job.send("approval")
    assert not job.is_ready
    job.driver.do("tasks.wake", task_id=job.id)
    assert job.is_ready


def test_early_message_leaves_the_first_delay(job):
    task = job.driver.do("tasks.submit", scope_id=job.run, mailbox_id=job.queue, task_key="later", delay_ms=DAY_MS)
    job.driver.do("tasks.send", task_id=task["taskId"], topic="approval", data=True)
    assert "delayedUntil" in job.driver.ask("tasks.get", task_id=task["taskId"]).body


@pytest.mark.parametrize("swept", [False, True])
def test_message_wakes_a_wait_that_a_retry_from_a_step_has_reopened(swept):
    job = Waiter(Driver(checked=False))
    job.fill(2_560)
    job.append(APPROVAL, {"kind": "step"}, {"kind": "outcome", "ends": job.last + 1})
    job.fail()
    job.driver.do("tasks.retry", task_id=job.id, from_step=job.last - 1)
    job.admit()
    job.postpone()
    if swept:
        finish_sweeps(job.driver)
    job.send("chat" if swept else "approval")
    assert job.is_ready != swept
    job.send("approval")
    assert job.is_ready


def test_answer_is_not_missed_among_more_waits_than_are_read(job):
    job.append(*[{"kind": "wait", "name": f"other:{number}"} for number in range(WAITS_READ_MAX)])
    job.append(APPROVAL)
    job.postpone()
    job.send("approval")
    assert job.is_ready


def test_answer_is_not_missed_among_more_messages_than_are_read(job):
    job.append(APPROVAL)
    for topic in [*["chat"] * MESSAGES_READ_MAX, "approval"]:
        job.send(topic)
    job.postpone()
    assert job.is_ready


def test_only_a_wait_has_topics(job):
    assert job.append({"kind": "step", "topics": ["no", "yes"]}).code == "VALIDATION_FAILED"
