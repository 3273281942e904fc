"""An explanation lists the actions that the cluster accepts, and a task says how its failure hook has ended."""

import pytest

from runstate_statemachine.primitives.tasks import hooks
from runstate_statemachine.schema.types import time_text
from tests.statemachine.primitives.tasks.test_hooks import Bookings, nack
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.family import DAY_MS, WORKER

REQUESTS = {
    "send": ("tasks.send", {"topic": "chat", "data": 1}),
    "retry": ("tasks.retry", {}),
    "retry-from-step": ("tasks.retry", {"from_step": 2}),
    "fork": ("tasks.fork", {"from_step": 1}),
}


def actions(jobs, id_):
    return jobs.driver.ask("ops.explain", id=id_)["actions"]


def stop_failed(jobs, task):
    jobs.fail(task)
    jobs.stop()


def fail_hook(jobs, task):
    jobs.fail(task)
    jobs.fail(job := jobs.take_hook())
    jobs.settle()
    return job


def complete_hook(jobs, task):
    jobs.fail(task)
    jobs.complete(jobs.take_hook())
    jobs.settle()


CASES = {
    "running": ("NOTIFY", lambda *_: None, ["cancel", "send"]),
    "paused": ("NOTIFY", Bookings.pause, ["cancel", "wake", "send"]),
    "declined": ("NOTIFY", lambda *given: nack(*given, decline={"build": "new"}), ["cancel", "wake", "send"]),
    "succeeded": ("NOTIFY", Bookings.complete, []),
    "failed": ("NOTIFY", Bookings.fail, ["send", "retry", "retry-from-step", "export", "fork"]),
    "cancelled": ("NOTIFY", Bookings.cancel, ["send", "retry", "retry-from-step", "export", "fork"]),
    "failed in a stopped run": ("NOTIFY", stop_failed, ["export"]),
    "to be undone": ("UNDO", Bookings.fail, ["export"]),
    "failed undo": ("UNDO", fail_hook, ["export"]),
    "undone": ("UNDO", complete_hook, ["retry", "export"]),
}


@pytest.mark.parametrize("action", REQUESTS)
@pytest.mark.parametrize("case", CASES)
def test_an_action_is_listed_exactly_if_it_is_accepted(case, action):
    on_failure, prepare, expected = CASES[case]
    jobs = Bookings(Driver(), on_failure)
    task = jobs.reserve()
    jobs.ask_for(task, "approval", number=2)
    prepare(jobs, task)
    listed = actions(jobs, task)
    assert listed["accepted"] == expected
    assert listed.get("startsOver", False) == (on_failure == "UNDO")
    name, fields = REQUESTS[action]
    result = jobs.driver.do(name, task_id=task, actor=jobs.driver.key("support", "work", "content"), **fields)
    assert (not result.code) == (action in expected)
    if action == "retry" and "obstacle" in listed:
        assert result.message.endswith(listed["obstacle"])


def test_a_child_of_an_undone_job_and_a_retried_job_have_no_retry():
    jobs = Bookings(Driver(), "UNDO")
    lead = jobs.reserve()
    jobs.queue = jobs.do("mailboxes.create", name="flights")["id"]
    child, other = jobs.start("child", input=1, parent_id=lead), jobs.start("other", input=1)
    for task in (child, other, lead):
        jobs.fail(task)
    [listed] = jobs.driver.ask("tasks.family", task_id=lead)["children"]
    assert "retry" not in listed["actions"]["accepted"]
    assert listed["actions"]["obstacle"].endswith("retry only that job")
    jobs.retry(other)
    assert actions(jobs, other) == {"accepted": []}


def test_a_dead_letter_of_a_stopped_run_can_only_be_discarded():
    jobs = Bookings(Driver(), "NOTIFY")
    where = {"scope_id": jobs.run, "mailbox_id": jobs.queue}
    message = jobs.do("messages.send", payload=1, **where)["messageId"]
    token = jobs.do("messages.receive", **where, **WORKER)["token"]
    jobs.do("messages.nack", message_id=message, token=token, retry=False)
    assert actions(jobs, message) == {"accepted": ["requeue", "discard"]}
    jobs.stop()
    assert actions(jobs, message)["accepted"] == ["discard"]


def test_a_task_keeps_the_success_of_its_hook_for_longer_than_the_hooks_job():
    jobs = Bookings(Driver(reload_every=5), "UNDO")
    jobs.fail(task := jobs.reserve(label="Trip to Oslo"))
    job = jobs.take_hook()
    assert jobs.read(job)["label"] == "hook of Trip to Oslo"
    jobs.complete(job)
    ended = {"undo": True, "succeeded": True, "at": time_text(jobs.driver.wall_ms)}
    jobs.settle(DAY_MS)
    assert (jobs.read(job).code, jobs.read(task)["endedHook"]) == ("NOT_FOUND", ended)


@pytest.mark.parametrize("give_up", [Bookings.cancel, lambda jobs, _: jobs.settle(hooks.LIFETIME_MS)])
def test_a_hook_that_was_given_up_has_not_succeeded(give_up):
    jobs = Bookings(Driver(), "UNDO")
    task = jobs.reserve()
    give_up(jobs, fail_hook(jobs, task))
    assert jobs.read(task)["endedHook"]["succeeded"] is False


def test_the_job_of_a_hook_loses_the_label_of_a_purged_task():
    jobs = Bookings(Driver(), "NOTIFY")
    jobs.fail(task := jobs.reserve(label="Trip to Oslo"))
    jobs.complete(job := jobs.take_hook())
    jobs.stop()
    jobs.purge(jobs.run)
    assert jobs.read(job)["label"] == f"hook of {task}"
