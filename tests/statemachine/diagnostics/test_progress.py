"""The status of a stream says why a job is silent or has failed, and never has the text of an error."""

import pytest

from runstate_statemachine.diagnostics.queue_stats import NO_WORKER_MS
from runstate_statemachine.diagnostics.tasks import progress
from tests.statemachine.primitives.streams.test_streams import Writers
from tests.statemachine.support.family import LEASE_MS

HOLDER = {"holder": "ann", "holder_session": "s"}


@pytest.fixture
def jobs():
    return Writers()


def status(jobs, task):
    found = dict(jobs.page(task, include=["status"])["status"])
    assert (found.pop("jobId"), found.pop("queue")) == (task, "agents")
    return found if found["subAgents"] else {name: found[name] for name in found.keys() - {"subAgents"}}


def submit(jobs, key, **fields):
    return jobs.do("tasks.submit", scope_id=jobs.run, mailbox_id=jobs.queue, task_key=key, **fields)["taskId"]


def nack(jobs, task, **fields):
    jobs.do("messages.nack", error="PRIVATE", **{"retry": False, **fields}, **jobs.deliveries[task])


def wait_for_limit(jobs, how, task):
    """Use up the limit `scarce`, and wait for it on behalf of a task."""
    waiting = {"scope_id": jobs.run, "wait_ms": 30_000, "task_id": task}
    if how == "quota":
        quota = jobs.do("allowances.create", name="scarce", units_limit=1, window_seconds=86_400)["id"]
        for _ in range(2):
            jobs.do("allowances.wait", allowance_id=quota, holder="ann", units=1, ttl_seconds=3600, **waiting)
        return
    pool = jobs.do("permits.create", name="scarce", units=1)["id"]
    jobs.do("permits.acquire", permit_id=pool, scope_id=jobs.run, lease_seconds=3600, **HOLDER)
    if how == "pool":
        jobs.do("permits.acquire", permit_id=pool, **HOLDER, **waiting)
    else:
        jobs.do("holds.acquire", requirements={"pools": [{"name": "scarce", "units": 1}]}, **HOLDER, **waiting)


def test_status_follows_a_job_through_its_life(jobs):
    task = submit(jobs, "lead")
    assert jobs.page(task) is None
    assert status(jobs, task) == {"state": "queued", "hasWorker": True}
    jobs.settle(NO_WORKER_MS)
    assert status(jobs, task) == {"state": "queued", "hasWorker": False}
    jobs.admit()
    assert status(jobs, task) == {"state": "working"}
    nack(jobs, task, retry=True, delay_ms=5000)
    assert status(jobs, task) == {"state": "retrying", "attempt": 2, "retryAt": jobs.read(task)["delayedUntil"]}
    jobs.settle(5000)
    jobs.admit()
    jobs.pause(task)
    assert status(jobs, task) == {"state": "waiting"}
    jobs.cancel(task)
    assert status(jobs, task) == {"state": "cancelled"}


def test_queue_whose_workers_are_busy_has_a_worker(jobs):
    jobs.start("long")
    task = submit(jobs, "next")
    jobs.settle(2 * NO_WORKER_MS)
    assert status(jobs, task) == {"state": "queued", "hasWorker": True}


@pytest.mark.parametrize("how", ["quota", "pool", "hold"])
def test_handler_that_waits_for_a_limit_is_limited_until_its_delivery_ends(jobs, how):
    task = jobs.start("lead")
    other = jobs.start("other")
    wait_for_limit(jobs, how, task)
    assert [status(jobs, each) for each in (task, other)] == [{"state": "limited"}, {"state": "working"}]
    assert jobs.read(task)["limitedBy"] == "scarce"
    owned, limited = jobs.driver.ask("ops.explain", id=task)["reasons"]
    assert (owned["code"], limited["code"], limited["name"]) == ("OWNED", "LIMITED", "scarce")
    jobs.complete(other)
    jobs.settle(LEASE_MS)
    jobs.admit()
    assert status(jobs, task) == {"state": "working"}


def test_job_whose_requirements_are_short_is_limited(jobs):
    wait_for_limit(jobs, "pool", None)
    assert status(jobs, submit(jobs, "lead", requirements={"pools": [{"name": "scarce"}]})) == {"state": "limited"}


def test_status_lists_the_first_unfinished_sub_agents_that_may_be_shown(jobs, monkeypatch):
    lead = jobs.start("lead")
    member = jobs.start("member", parent_id=lead)
    below = jobs.start("below", parent_id=member)
    jobs.complete(jobs.start("done", parent_id=lead))
    jobs.start("hidden", parent_id=lead, unstreamed=True)
    jobs.pause(member)
    assert [(each["jobId"], each["state"]) for each in status(jobs, lead)["subAgents"]] == [
        (member, "waiting"),
        (below, "working"),
    ]
    monkeypatch.setattr(progress, "SUB_AGENTS_MAX", 1)
    assert [each["jobId"] for each in status(jobs, lead)["subAgents"]] == [member]


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ({}, "error"),
        ({"error_source": "provider"}, "provider"),
        ({"error_source": "replay"}, "diverged"),
        ({"error_source": "provider", "cause": {"code": "INSUFFICIENT_BUDGET"}}, "cap"),
    ],
)
def test_failure_has_its_cause_also_for_the_lead_that_blames_it(jobs, fields, cause):
    for source, expected in (("child", cause), (None, "error")):
        lead = jobs.start(f"lead {source}")
        member = jobs.start(f"member {source}", parent_id=lead)
        nack(jobs, member, **fields)
        nack(jobs, lead, error_source=source)
        assert status(jobs, member) == {"state": "failed", "cause": cause}
        assert status(jobs, lead) == {"state": "failed", "cause": expected}


def test_expired_lease_replaces_the_source_of_an_earlier_error(jobs):
    jobs.do("mailboxes.change", mailbox_id=jobs.queue, max_attempts=2)
    task = jobs.start("lead")
    nack(jobs, task, retry=True, delay_ms=0, error_source="provider")
    jobs.admit()
    jobs.settle(LEASE_MS)
    assert status(jobs, task) == {"state": "failed", "cause": "error"}
