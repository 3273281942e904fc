"""What a batch asks of the cluster: its run, why its rows wait, the events of one queue, and the withdrawal of rows."""

import pytest

from runstate_statemachine.diagnostics.queue_stats import NO_WORKER_MS
from tests.statemachine.diagnostics.test_progress import nack, submit, wait_for_limit
from tests.statemachine.primitives.streams.test_streams import Writers
from tests.statemachine.support.family import LEASE_MS

IDLE = {"busy": 0, "waits": [], "refused": [], "retrying": [], "unserved": []}


@pytest.fixture
def jobs():
    return Writers()


def activity(jobs):
    return jobs.driver.ask("scopes.activity", scope_id=jobs.run).body


def test_activity_says_what_a_job_waits_for(jobs):
    task = submit(jobs, "row")
    assert activity(jobs) == IDLE
    jobs.settle(NO_WORKER_MS // 2)
    assert activity(jobs)["unserved"] == []
    jobs.settle(NO_WORKER_MS // 2)
    assert activity(jobs)["waits"] == ["1 job waits for a worker to serve the queue 'agents'"]
    assert activity(jobs)["unserved"] == ["agents"]
    jobs.admit()
    jobs.settle(LEASE_MS // 3)
    assert activity(jobs) == IDLE | {"busy": 1}
    wait_for_limit(jobs, "quota", task)
    assert activity(jobs)["waits"] == ["1 job waits for the limit 'scarce'"]
    jobs.settle(LEASE_MS // 3)
    assert activity(jobs)["waits"] == ["1 job waits for the lease of an unresponsive worker to expire"]
    nack(jobs, task, retry=True, delay_ms=5000)
    assert activity(jobs)["waits"] == ["1 job waits for a retry, such as after PRIVATE"]
    assert activity(jobs)["retrying"] == [{"taskId": task, "attempt": 1, "error": "PRIVATE"}]
    jobs.settle(5000)
    jobs.settle(NO_WORKER_MS)
    assert activity(jobs) == IDLE | {"waits": ["1 job waits for a worker to serve the queue 'agents'"]}


def test_activity_ignores_plain_messages(jobs):
    jobs.do("messages.send", mailbox_id=jobs.queue, scope_id=jobs.run, payload=1)
    jobs.settle(NO_WORKER_MS)
    assert activity(jobs) == IDLE


def test_activity_lists_a_sub_agent_that_a_budget_has_refused_until_it_is_ready_again(jobs):
    lead = jobs.start("lead")
    member = jobs.start("member", parent_id=lead)
    nack(jobs, member, retry=True, delay_ms=5000, cause={"code": "INSUFFICIENT_BUDGET", "budget": "openai"})
    assert activity(jobs) == IDLE | {
        "waits": ["1 job waits for money in the budget 'openai'"],
        "refused": [member],
        "refusal": {"budget": "openai", "message": "PRIVATE"},
    }
    jobs.do("tasks.wake", task_id=member)
    assert activity(jobs)["refused"] == []


def test_watch_of_a_queue_omits_the_events_of_others(jobs):
    cursor = jobs.driver.ask("events.watch")["nextCursor"]
    other = jobs.do("mailboxes.create", name="other")["id"]
    jobs.do("tasks.submit", scope_id=jobs.run, mailbox_id=other, task_key="other")
    jobs.do("events.emit", scope_id=jobs.run, type="progress", payload={"mailboxId": jobs.queue})
    task = submit(jobs, "row")
    page = jobs.driver.ask("events.watch", cursor=cursor, mailbox_id=jobs.queue)
    assert [event["aggregate"]["id"] for event in page["events"]] == [task]


def test_only_a_job_that_was_never_delivered_is_withdrawn(jobs):
    running = jobs.start("running")
    retrying = jobs.start("retrying")
    nack(jobs, retrying, retry=True, delay_ms=5000)
    unstarted = submit(jobs, "unstarted")
    states = [
        jobs.do("tasks.cancel", task_id=one, if_unstarted=True)["state"] for one in (running, retrying, unstarted)
    ]
    assert states == ["RUNNING", "PENDING", "CANCELLED"]
    assert jobs.do("tasks.retry", task_id=unstarted)["state"] == "PENDING"


def test_batch_is_found_under_the_same_names_keys_and_tags_until_it_is_purged(jobs):
    def start(name="script", customer="acme", *, is_joined=True):
        root = jobs.do("runs.join" if is_joined else "scopes.create", name=name)["id"]
        parent = jobs.do("scopes.create", parent_id=root, key="r1", tags={"customer": customer})["id"]
        batch = jobs.do("scopes.create", parent_id=parent, batch="v1")["id"]
        jobs.do("scopes.complete", scope_id=root)
        return root, batch

    root, first = start()
    assert start()[1] == first
    others = [start("other"), start(customer="globex"), start(is_joined=False), start(is_joined=False)]
    assert len({first, *(batch for _, batch in others)}) == 5
    jobs.do("purges.create", scope_id=root)
    assert start()[1] != first
