"""A retry leaves no history behind, and the earlier IDs of a durable job reach it for as long as it can run."""

import pytest

from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.runs import state as runs
from tests.statemachine.support.failures import Jobs

DAY_MS = 86_400_000


class Orders(Jobs):
    """Durable jobs with one key, in a run or in its groups."""

    def add(self, *, in_group=False, **fields):
        if not in_group:
            return self.submit("k", **{"input": 17, **fields})
        where = {"parent_scope_id": self.run, "mailbox_id": self.queue, **fields}
        group = self.driver.do("groups.create", condition="ALL_TERMINAL", expected_members=1, **where)
        return self.driver.do("groups.submit", group_id=group["groupId"], task_key="k", input=17)["taskId"]

    def work(self, step=None):
        """Start the next task, and record a step."""
        held = self.admit(history_format=2, lease_seconds=3600)
        self.delivery = {"message_id": held["messageId"], "token": held["token"]}
        if step is not None:
            record = {"number": 1, "kind": "step", "name": step, "body": ""}
            assert not self.driver.do("messages.append-steps", format=2, records=[record], **self.delivery).code
        return held

    def failed(self, step=None, topic=None, **fields):
        """Add a task that fails after this step, and then gets a message on this topic."""
        task = self.add(**fields)
        self.nack(self.work(step))
        if topic is not None:
            assert not self.send(task, topic).code
        return task

    def send(self, task, topic="approval"):
        return self.driver.do("tasks.send", task_id=task, topic=topic, data=True)

    def retry(self, task, **fields):
        return self.driver.do("tasks.retry", task_id=task, **fields)

    def newest(self, task):
        while "retriedAs" in (found := self.get(task)).body:
            task = found["retriedAs"]
        return found

    def wait(self, ms):
        self.driver.advance(ms)
        self.driver.settle_due()

    def purge(self):
        self.driver.do("purges.create", scope_id=self.run, results_older_than_seconds=0)
        for _ in range(3):  # the purge, and then that of a group's run
            self.wait(1)

    def stored(self):
        return sorted(task.task_id for task in self.driver.first.store.rows(MESSAGES).all())

    def resumes(self, task):
        """Return the steps and pending messages with which the task's newest generation will run."""
        newest = self.newest(task)
        assert newest["state"] == "PENDING"
        page = self.driver.ask("tasks.steps", task_id=newest["id"])
        steps = [one["name"] for one in page["records"] if "discarded" not in one]
        return steps + [one["topic"] for one in page["messages"] if one["state"] == "pending"]


@pytest.fixture
def orders(driver):
    return Orders(driver)


RETRIES = {
    "member first": lambda orders, member, job: (orders.retry(member), orders.retry(job)),
    "job first": lambda orders, member, job: (orders.retry(job), orders.retry(member)),
    "in bulk": lambda orders, member, job: orders.driver.do("tasks.retry-many"),
    "by reopening": lambda orders, member, job: [
        orders.driver.do("tasks.reopen", task_id=task, retried_at="2999-01-01T00:00:00Z") for task in (member, job)
    ],
}


@pytest.mark.parametrize("how", RETRIES)
@pytest.mark.parametrize(
    ("of_member", "of_job"),
    [
        ({}, {"step": "refund", "topic": "approval"}),
        ({"step": "refund", "topic": "approval"}, {}),
        ({"topic": "approval"}, {}),
        ({"topic": "approval"}, {"step": "refund"}),
    ],
)
def test_two_failures_with_one_key_resume_every_history(orders, how, of_member, of_job):
    member, job = orders.failed(in_group=True, **of_member), orders.failed(**of_job)
    RETRIES[how](orders, member, job)
    own = [list(of_member.values()), list(of_job.values())]
    if of_member and of_job:
        assert [orders.resumes(member), orders.resumes(job)] == own
    else:
        assert (orders.newest(member)["id"], orders.resumes(job)) == (orders.newest(job)["id"], own[0] + own[1])
        owner, held = member if of_member else job, orders.work()
        assert (held["retryOf"], held["originId"], held["token"].split(".")[1]) == (owner, owner, "2")
    assert orders.add() == orders.newest(job)["id"]


@pytest.mark.parametrize("holder", ["running", "succeeded", "has a message", "has another input"])
def test_member_is_resent_if_the_holder_of_its_key_cannot_inherit_its_history(orders, holder):
    member = orders.failed("refund", "approval", in_group=True)
    job = orders.add(input=18 if holder == "has another input" else 17)
    if holder in ("running", "succeeded"):
        orders.work()
    if holder == "succeeded":
        orders.driver.do("messages.complete", **orders.delivery)
    if holder == "has a message":
        orders.send(job, "other")
    before = orders.get(job).body
    assert orders.retry(member)["created"]
    assert (orders.resumes(member), orders.newest(member)["resent"]) == (["refund", "approval"], True)
    assert (orders.get(job).body, orders.add()) == (before, job)


@pytest.mark.parametrize("discard_input", [False, True])
def test_history_of_a_cancelled_holder_resumes_with_its_own_input_if_that_was_kept(orders, discard_input):
    member, job = orders.failed(in_group=True), orders.add(input=18)
    orders.work("refund")
    orders.driver.do("tasks.cancel", task_id=job, discard_input=discard_input)
    orders.retry(member)
    assert (orders.resumes(member), orders.work()["payload"]) == (["refund"], 17 if discard_input else 18)


def test_holder_whose_ttl_has_passed_keeps_its_history_for_its_own_retry(orders):
    member, job = orders.failed("check", in_group=True), orders.failed("refund", ttl_ms=0)
    orders.retry(member)
    orders.retry(job)
    assert (orders.resumes(member), orders.resumes(job)) == (["check"], ["refund"])


def test_from_step_rewinds_the_history_that_the_holder_inherits(orders):
    member, job = orders.failed("refund", "approval", in_group=True), orders.add()
    assert [orders.retry(member, from_step=1)["taskId"] for _ in range(2)] == [job, job]
    assert orders.resumes(job) == []


def test_from_step_does_not_rewind_the_history_of_another_task(orders):
    member, job = orders.failed(in_group=True), orders.failed("refund")
    refused = orders.retry(member, from_step=0)
    assert (refused.code, f"job {job} takes its place" in refused.message) == ("CONFLICT", True)


# ---------------------------------------------------------------------- earlier generations

DELETIONS = {
    "ttl": ({"ttl_ms": 3_600_000}, lambda orders: orders.wait(DAY_MS)),
    "retention": ({}, lambda orders: orders.wait(31 * DAY_MS)),
    "purge of results": ({}, Orders.purge),
    "ttl of the group": ({"in_group": True, "ttl_ms": 3_600_000}, lambda orders: orders.wait(DAY_MS)),
    "retention of the group": ({"in_group": True}, lambda orders: orders.wait(31 * DAY_MS)),
    "purge of the group": ({"in_group": True}, Orders.purge),
}


def cancel_and_retry(orders, task):
    orders.driver.do("tasks.cancel", task_id=task)
    return orders.retry(task)["taskId"]


@pytest.mark.parametrize("how", DELETIONS)
def test_earlier_generations_are_kept_until_the_job_has_ended(orders, how):
    fields, delete = DELETIONS[how]
    first = orders.add(**fields)
    orders.work()
    second = cancel_and_retry(orders, first)
    third = cancel_and_retry(orders, second)
    delete(orders)  # the job has no history yet
    orders.work("refund")
    orders.driver.do("messages.postpone", delay_ms=365 * DAY_MS, **orders.delivery)
    delete(orders)
    assert orders.send(first)["number"] == 1
    assert (orders.newest(first)["id"], orders.resumes(first)) == (third, ["refund", "approval"])
    assert orders.driver.ask("tasks.steps", task_id=first)["lastRecord"] == 1
    assert orders.get(first)["scopeId"] == orders.run

    orders.driver.do("tasks.wake", task_id=third)
    orders.work()
    orders.driver.do("messages.complete", **orders.delivery)
    if "purge" in how:
        orders.purge()
    else:
        orders.wait(DAY_MS + 10_000)
    assert first not in orders.stored()
    orders.wait(31 * DAY_MS)
    assert orders.stored() == []


@pytest.mark.parametrize("how", DELETIONS)
def test_earlier_generation_of_an_ordinary_job_is_not_kept(orders, how):
    fields, delete = DELETIONS[how]
    first = orders.add(**fields)
    orders.admit()
    second = cancel_and_retry(orders, first)
    delete(orders)
    assert orders.stored() == [second]


@pytest.mark.parametrize("ending", ["failure", "cancellation", "failure without its input"])
def test_purge_keeps_the_first_generation_only_with_a_failure_that_can_be_retried(orders, ending):
    first = orders.failed("refund")
    second = orders.retry(first)["taskId"]
    if ending == "cancellation":
        orders.driver.do("tasks.cancel", task_id=second)
    else:
        orders.nack(orders.work(), discard_input=ending != "failure")
    orders.purge()
    assert orders.stored() == {"failure": [first, second], "cancellation": []}.get(ending, [second])


def test_first_id_works_while_its_groups_run_is_purged_in_steps(orders, monkeypatch):
    monkeypatch.setattr(runs, "STEP_RECORDS", 1)
    first = orders.failed("refund", in_group=True)
    gate = orders.get(first)["scopeId"]
    orders.retry(first)
    orders.driver.do("purges.create", scope_id=orders.run, results_older_than_seconds=0)
    while gate in orders.driver.first.store.rows(runs.RUNS):
        assert not orders.send(first).code
        orders.driver.apply(advance_ms=1)


@pytest.mark.parametrize("whole_space", [False, True])
def test_kept_generation_is_deleted_with_the_run_of_its_job(orders, whole_space):
    orders.retry(orders.failed("refund", in_group=True))
    if whole_space:
        orders.driver.do("spaces.delete", space_id=orders.driver.space)
    else:
        orders.driver.do("scopes.cancel", scope_id=orders.run)
        orders.driver.do("purges.create", scope_id=orders.run)
    for _ in range(3):
        orders.wait(1)
    assert orders.stored() == []
