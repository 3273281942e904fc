"""A queue's failure hook gets one job for each ending without success, and one that undoes steps guards the retry."""

import pytest

from runstate_statemachine.primitives.tasks import hook_holds, hooks
from runstate_statemachine.schema.types import time_text
from tests.statemachine.diagnostics.test_utilization import found
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.family import DAY_MS, LEASE_MS, WORKER, Family


class Bookings(Family):
    def __init__(self, driver, on_failure):
        super().__init__(driver)
        self.do("mailboxes.change", mailbox_id=self.queue, on_failure=on_failure, max_attempts=1)
        self.hook_queue = self.do("mailboxes.declare", name="agents.on_failure", max_attempts=1)["id"]

    def reserve(self, key="trip", **fields):
        """Return a running task that has started a step."""
        task = self.start(key, **{"input": {"trip": key}, **fields})
        record = {"number": 1, "kind": "step", "body": "seat"}
        self.do("messages.append-steps", format=1, records=[record], **self.deliveries[task])
        return task

    def take_hook(self, after_ms=1):
        """Return the ID of the hook's job that a worker gets, or None."""
        self.settle(after_ms)
        run = self.do("runs.join", name=hooks.RUN_NAME)["id"]
        job = self.do("tasks.admit", scope_id=run, mailbox_id=self.hook_queue, history_format=1, **WORKER)
        if job.status != 200:
            return None
        self.deliveries[job["taskId"]] = {"message_id": job["messageId"], "token": job["token"]}
        return job["taskId"]

    def failure(self, job):
        return self.driver.ask("messages.failure", **self.deliveries[job])

    def hold(self, task, ms):
        return self.driver.do("messages.hold-hook", hold_ms=ms, **self.deliveries[task])

    def refusal(self, task, **fields):
        return self.driver.do("tasks.retry", task_id=task, **fields).details.get("reason")

    def step_count(self, task):
        return self.driver.ask("tasks.steps", task_id=task)["recordCount"]

    def stop(self, run=None):
        self.do("scopes.cancel", scope_id=run or self.run)
        self.settle()

    def purge(self, run):
        purge = self.do("purges.create", scope_id=run)["id"]
        self.settle()
        return self.driver.ask("purges.get", purge_id=purge)


@pytest.fixture
def notified():
    return Bookings(Driver(reload_every=5), "NOTIFY")


@pytest.fixture
def undone():
    return Bookings(Driver(reload_every=5), "UNDO")


def nack(jobs, task, **fields):
    jobs.do("messages.nack", retry=True, error="no seats", **jobs.deliveries[task], **fields)


def stop_paused(jobs, task):
    jobs.pause(task)
    jobs.stop()


ENDINGS = {
    "error": (nack, "FAILED", "no seats"),
    "error without input": (lambda jobs, task: nack(jobs, task, discard_input=True), "FAILED", "no seats"),
    "death": (lambda jobs, _: jobs.settle(LEASE_MS), "FAILED", "the worker died"),
    "cancellation": (Family.cancel, "CANCELLED", "cancelled"),
    "stop": (stop_paused, "CANCELLED", "scope_cancelled"),
    "deadline": (lambda jobs, task: (jobs.pause(task), jobs.settle(DAY_MS)), "EXPIRED", "deadline"),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_each_ending_gets_one_hook_with_the_input_and_the_tags(notified, ending):
    end, state, reason = ENDINGS[ending]
    run = notified.do("scopes.create", parent_id=notified.run, tags={"customer": "acme"})["id"]
    task = notified.reserve(scope_id=run, deadline=time_text(notified.driver.wall_ms + DAY_MS))
    end(notified, task)
    job = notified.take_hook(LEASE_MS)
    failure = notified.failure(job).body
    assert failure.pop("reason").startswith(reason)
    assert failure == {
        "taskId": task,
        "jobId": task,
        "state": state,
        "input": {"trip": "trip"},
        "tags": {"customer": "acme"},
        "undo": False,
    }
    assert (notified.read(job)["hookFor"], notified.read(task)["hook"]["taskId"]) == (task, job)
    notified.complete(job)
    assert (notified.take_hook(), notified.rows(hooks.HOOKS)) == (None, 0)


def test_no_hook_follows_a_success_a_decline_or_a_hook(notified):
    notified.do("mailboxes.change", mailbox_id=notified.hook_queue, on_failure="NOTIFY")
    notified.complete(notified.reserve("succeeds"))
    nack(notified, notified.reserve("declined"), decline={"build": "new"})
    assert notified.rows(hooks.HOOKS) == 0
    notified.cancel(
        notified.do("tasks.submit", scope_id=notified.run, mailbox_id=notified.queue, task_key="a")["taskId"]
    )
    notified.fail(notified.take_hook())
    assert notified.rows(hooks.HOOKS) == 1


def test_without_undo_a_retry_resumes_at_once_and_has_its_own_hook(notified):
    first = notified.reserve()
    notified.fail(first)
    second = notified.retry(first)
    assert notified.step_count(second) == 1
    notified.fail(second)
    failures = [notified.failure(notified.take_hook()) for _ in range(2)]
    assert [(each["taskId"], each["jobId"]) for each in failures] == [(first, first), (second, first)]


def test_retry_waits_for_the_undo_and_then_starts_from_the_first_step(undone):
    task = undone.reserve()
    undone.fail(task)
    assert undone.refusal(task) == "undoing"
    undone.fail(failed := undone.take_hook())
    assert undone.refusal(task) == "hook_failed"
    undone.do("tasks.retry", task_id=failed)
    assert undone.refusal(task) == "undoing"
    undone.complete(undone.take_hook())
    assert undone.step_count(task) == 1  # for an investigation
    assert "undoes all its steps" in undone.driver.do("tasks.retry", task_id=task, from_step=2).body["error"]["message"]
    assert undone.driver.do("tasks.send", task_id=task, topic="approval", data=True).code == "CONFLICT"
    assert undone.step_count(undone.retry(task)) == 0


@pytest.mark.parametrize(("has_started", "steps_left"), [(False, 1), (True, 0)])
def test_hook_that_is_given_up_lets_the_retry_resume_only_if_it_has_never_started(undone, has_started, steps_left):
    task = undone.reserve()
    undone.fail(task)
    undone.settle()
    if has_started:
        undone.fail(undone.take_hook())
    undone.stop(undone.do("runs.join", name=hooks.RUN_NAME)["id"])
    assert undone.step_count(undone.retry(task)) == steps_left


def test_only_the_token_of_the_hook_that_undoes_a_job_opens_its_history(undone):
    worker = undone.driver.key("worker", "work")
    tasks = [undone.reserve(key) for key in ("undo", "notify")]
    undone.fail(tasks[0])
    undone.do("mailboxes.change", mailbox_id=undone.queue, on_failure="NOTIFY")
    undone.fail(tasks[1])
    jobs = [undone.take_hook() for _ in tasks]

    def read(task, job):
        token = undone.deliveries[job]["token"]
        return undone.driver.ask("tasks.steps", actor=worker, task_id=task, bodies=True, token=token)

    assert read(tasks[0], jobs[0])["records"][0]["body"] == "seat"
    assert {read(tasks[1], job).code for job in jobs} | {read(tasks[0], jobs[1]).code} == {"STALE_CLAIM"}
    without_token = {"message_id": undone.deliveries[jobs[0]]["message_id"]}
    assert undone.driver.ask("messages.failure", actor=worker, **without_token).code == "STALE_CLAIM"
    run = undone.do("runs.join", name=hooks.RUN_NAME)["id"]
    undone.do("tasks.submit", scope_id=run, mailbox_id=undone.hook_queue, task_key=tasks[0], input=tasks[0])
    forged = undone.take_hook()
    assert (undone.failure(forged).code, read(tasks[0], forged).code) == ("NOT_FOUND", "STALE_CLAIM")


def test_hook_waits_for_the_lease_of_a_cancelled_job_unless_its_worker_reports(notified):
    silent, reporting = notified.reserve("silent"), notified.reserve("reporting")
    notified.cancel(silent)
    notified.cancel(reporting)
    assert notified.take_hook() is None
    notified.hold(reporting, 0)
    assert notified.failure(notified.take_hook(hooks.RECHECK_MS))["taskId"] == reporting
    assert notified.take_hook() is None
    assert notified.failure(notified.take_hook(LEASE_MS))["taskId"] == silent


def test_worker_holds_a_hook_back_after_its_delivery_has_ended_but_not_beyond_the_limit(notified):
    task = notified.reserve()
    notified.hold(task, 60_000)
    notified.fail(task)
    for _ in range(hooks.HELD_MS_MAX // 50_000 - 1):
        assert notified.take_hook(50_000) is None
        notified.hold(task, 60_000)
    assert notified.take_hook(50_000) is not None
    notified.settle(60_000)
    assert notified.rows(hook_holds.HOLDS) == 0


def test_holds_of_a_task_are_limited(notified):
    delivery = notified.deliveries[notified.reserve()]
    tokens = [f"{delivery['token']}{number}" for number in range(hook_holds.HOLDS_MAX + 1)]
    codes = [
        notified.driver.do("messages.hold-hook", hold_ms=1000, **delivery | {"token": each}).code for each in tokens
    ]
    assert (any(codes[:-1]), codes[-1]) == (False, "RESOURCE_EXHAUSTED")


def test_undo_of_a_failed_lead_cancels_its_gather_and_waits_for_the_running_members(undone):
    lead = undone.reserve()
    _, (paused, running) = undone.gather(lead, ["paused", "running"], cancel_with_owner=True)
    child = undone.start("sent", parent_id=lead)
    undone.pause(paused)
    undone.fail(lead)
    assert undone.failure(undone.take_hook())["taskId"] == paused
    assert undone.take_hook(hooks.RECHECK_MS) is None
    undone.complete(child)
    assert undone.take_hook(hooks.RECHECK_MS) is None
    undone.complete(running)
    assert undone.failure(undone.take_hook(hooks.RECHECK_MS))["taskId"] == lead


def test_job_that_starts_over_sends_its_sub_agents_again(undone):
    def send(key, parent):
        where = {"scope_id": undone.run, "mailbox_id": undone.queue}
        return undone.do("tasks.submit", task_key=key, parent_id=parent, **where)["created"]

    lead = undone.reserve()
    undone.complete(undone.start("car", parent_id=lead))
    undone.complete(undone.start("of another caller"))
    undone.fail(lead)
    undone.complete(undone.take_hook())
    lead = undone.retry(lead)
    assert [send("of another caller", lead), send("car", lead)] == [False, True]
    undone.complete(undone.admit())
    assert not send("car", lead)


def test_failure_below_an_undone_lead_cannot_be_retried_before_or_after_the_lead_starts_over(undone):
    plain = undone.do("mailboxes.create", name="plain")["id"]

    def fail_below(parent, key):
        where = {"scope_id": undone.run, "mailbox_id": plain}
        undone.do("tasks.submit", task_key=key, input=1, parent_id=parent, **where)
        task = undone.do("tasks.admit", **where, **WORKER)
        undone.do("messages.nack", message_id=task["messageId"], token=task["token"], retry=False)
        return task["taskId"]

    def retried_and_listed():
        changed = undone.do("tasks.retry-many", mailbox_id=plain)["changed"]
        listed = undone.driver.ask("tasks.list-failed", mailbox_id=plain)["tasks"]
        return changed, [f"sent for job {lead}" in task["obstacle"] for task in listed]

    lead = undone.reserve()
    hotel = fail_below(lead, "hotel")
    fail_below(hotel, "room")
    undone.fail(lead)
    undone.complete(undone.take_hook())
    assert undone.driver.do("tasks.retry", task_id=hotel).code == "CONFLICT"
    assert retried_and_listed() == (0, [True, True])
    fail_below(undone.retry(lead), "another hotel")
    assert retried_and_listed() == (1, [True, True])


def test_hook_keeps_only_the_runs_of_its_job_until_it_has_ended(notified):
    runs = [notified.do("scopes.create", parent_id=notified.run)["id"] for _ in range(3)]
    notified.pause(notified.reserve(scope_id=runs[1]))
    for run in runs:
        notified.stop(run)
    notified.stop()
    assert [notified.purge(run)["purged"] for run in runs] == [1, 0, 1]
    assert notified.purge(notified.run)["hookQueue"] == "agents.on_failure"
    notified.fail(job := notified.take_hook())
    assert (notified.purge(notified.run)["purged"], notified.rows(hooks.HOOKS)) == (1, 0)
    assert "whose job was purged" in notified.driver.do("tasks.retry", task_id=job).body["error"]["message"]


def test_hook_keeps_a_job_whose_ttl_has_passed(notified):
    notified.cancel(notified.reserve(ttl_ms=0))
    assert notified.failure(notified.take_hook(DAY_MS))["input"] == {"trip": "trip"}


def test_queue_has_a_limited_number_of_hook_jobs_which_work_in_a_full_space(notified, monkeypatch):
    monkeypatch.setattr(hooks, "SUBMITTED_MAX", 2)
    tasks = [notified.reserve(str(number)) for number in range(5)]
    notified.driver.do("spaces.change", space_id=notified.driver.space, settings={"maxRecords": 1})
    for task in tasks:
        notified.fail(task)
    notified.settle()
    queue = notified.driver.ask("ops.queue", mailbox_id=notified.hook_queue)
    assert (queue["ready"], queue["pendingHooks"]) == (2, 3)
    assert found(notified.driver)["queue", "agents.on_failure"].amounts["pending_hooks"] == 3
    served = []
    while (job := notified.take_hook()) is not None:
        step = {"number": 1, "kind": "step", "body": ""}
        notified.do("messages.append-steps", format=1, records=[step], **notified.deliveries[job])
        served.append(notified.failure(job)["taskId"])
        (notified.fail if len(served) == 1 else notified.complete)(job)
    assert served == tasks


def test_hooks_without_a_worker_raise_an_alert_and_are_given_up_after_a_week(notified, monkeypatch):
    monkeypatch.setattr(hooks, "SUBMITTED_MAX", 1)
    for key in "ab":
        notified.cancel(notified.reserve(key))
    notified.settle(LEASE_MS)
    notified.settle(60_000)
    (alert,) = notified.driver.ask("ops.attention")["attention"]
    assert (alert["kind"], alert["name"]) == ("NO_WORKER", "agents.on_failure")
    notified.settle(hooks.LIFETIME_MS)
    events = notified.driver.ask("events.list", types="task.expired,task.hook-expired")["events"]
    assert (len(events), notified.rows(hooks.HOOKS)) == (2, 0)


def test_hook_is_declared_like_any_setting_and_only_an_update_removes_it(driver):
    jobs = Family(driver)
    assert jobs.do("mailboxes.declare", name="agents", on_failure="UNDO")["onFailure"] == "UNDO"
    assert jobs.do("mailboxes.declare", name="agents")["onFailure"] == "UNDO"
    assert driver.do("mailboxes.declare", name="agents", on_failure="NOTIFY").details["differs"] == ["onFailure"]
    jobs.cancel(jobs.start("before the update"))
    jobs.do("mailboxes.change", mailbox_id=jobs.queue, on_failure="NONE")
    assert jobs.do("mailboxes.declare", name="agents", on_failure="UNDO", accept_earlier=True)["onFailure"] == "NONE"
    jobs.fail(jobs.start("after the update"))
    jobs.settle(LEASE_MS)
    assert jobs.rows(hooks.HOOKS) == 0
    assert driver.do("mailboxes.create", name="x" * 246, on_failure="NOTIFY").code == "VALIDATION_FAILED"


def test_deleted_space_leaves_no_hook(notified):
    notified.cancel(notified.reserve("cancelled"))
    notified.reserve("running")
    notified.driver.do("spaces.delete", space_id=notified.driver.space)
    notified.settle()
    assert (notified.rows(hooks.HOOKS), notified.rows(hook_holds.HOLDS)) == (0, 0)


def test_pending_hooks_are_counted_and_a_failed_one_raises_the_alert_for_failed_jobs(notified, monkeypatch):
    monkeypatch.setattr(hooks, "SUBMITTED_MAX", 1)
    for key in "abc":
        nack(notified, notified.reserve(key))
    job = notified.take_hook()
    assert notified.driver.ask("ops.queue", mailbox_id=notified.hook_queue)["pendingHooks"] == 2
    notified.fail(job)
    alerts = notified.driver.ask("ops.attention")["attention"]
    assert [alert["kind"] for alert in alerts if alert["name"] == "agents.on_failure"] == ["FAILED"]
