"""`runstate explain`: the summary sentence and details for tasks, waiters, runs and queues."""

import json
import re

import pytest

from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.observe.explain import ordinal
from tests.api.support.cli_space import LEASE_SECONDS, Space

DURABLE_WORKER = {"holder": "w", "holderSession": "s", "historyFormat": 1}


def test_blocked_task_shows_the_pool_and_its_holders(space: Space) -> None:
    run, queue = space.scope(), space.queue()
    space.do("PUT", "/permits/by-name/gpu", {"units": 2})
    needs = {"pools": [{"name": "gpu", "units": 2}]}
    first, second = (space.submit(run, queue, key, requirements=needs) for key in ("one", "two"))
    space.admit(run, queue, "ann")
    lines = space.run("explain", second).out.splitlines()
    assert lines[0] == "The job 'two' has not started: the pool 'gpu' has 0 of 2 units free, 2 needed"
    assert lines[1].startswith("It is 1st in its queue and has waited ")
    assert lines[3] == "The pool 'gpu': 2 of 2 units are held"
    assert lines[5].split()[:2] == ["ann", "2"]
    for name in (first, "one"):
        assert space.run("explain", name).out.startswith("The job 'one' is running: 'ann' holds the lease for ")
    assert json.loads(space.run("explain", second, "--json").out)["reasons"][0]["name"] == "gpu"


def test_task_awaiting_retry_shows_its_delay_and_last_error(space: Space) -> None:
    run, queue = space.scope(), space.queue(retryDelaySeconds=3600)
    task = space.submit(run, queue)
    work = space.admit(run, queue)
    space.do(
        "POST", f"/messages/{work['messageId']}/nack", {"token": work["token"], "retry": True, "error": "no\x1b[2J"}
    )
    shown = space.run("explain", task).out
    assert shown.startswith("The job 't' is waiting to run again: it is delayed and becomes ready in ")
    assert "\nLast error:\n  no�[2J\n" in shown


def test_a_task_that_was_woken_from_a_pause_has_started(space):
    run, queue = space.scope(), space.queue()
    task = space.submit(run, queue)
    work = space.admit(run, queue)
    space.do("POST", f"/messages/{work['messageId']}/postpone", {"token": work["token"], "delayMs": 60_000})
    space.do("POST", f"/tasks/{task}/wake", {})
    assert space.run("explain", task).out.startswith("The job 't' is waiting to run again: it is ready")


def test_a_message_has_started_once_it_was_delivered(space):
    run, queue = space.scope(), space.queue(retryDelaySeconds=3600)
    message = space.do("POST", f"/mailboxes/{queue}/messages", {"scopeId": run, "payload": 1})["messageId"]
    assert " has not started: it is ready" in space.run("explain", message).out
    work = space.do("POST", f"/mailboxes/{queue}/recv", {"scopeId": run, "holder": "w", "holderSession": "s"})
    space.do("POST", f"/messages/{message}/nack", {"token": work["token"], "retry": True})
    assert " is waiting to run again: it is delayed" in space.run("explain", message).out


def test_a_queue_shows_the_error_of_a_job_in_backoff_but_not_of_a_paused_one(space):
    run, queue = space.scope(), space.queue(retryDelaySeconds=3600)
    paused = space.submit(run, queue, "lead")
    space.fail_next(run, queue, retry=True, error="overcome")
    space.do("POST", f"/tasks/{paused}/wake", {})
    work = space.admit(run, queue)
    space.do("POST", f"/messages/{work['messageId']}/postpone", {"token": work["token"], "delayMs": 60_000})
    assert space.run("explain", "q").out.endswith("including paused jobs: 1\n")

    task = space.submit(run, queue, "reader")
    space.fail_next(run, queue, retry=True, error="APIError: 503\x1b[2J\nsee above")
    line = space.run("explain", "q").out.splitlines()[-1]
    assert line.startswith(f"The job 'reader' ({task}) is retried in ")
    assert line.endswith(", after this error: APIError: 503�[2J …")
    assert json.loads(space.run("explain", "q", "--json").out)["retrying"]["id"] == task


def test_a_failed_task_shows_its_input_error_traceback_and_every_attempt(space: Space) -> None:
    run, queue = space.scope(), space.queue(maxAttempts=3)
    task = space.submit(run, queue, "q:943c6d3c", input={"url": "https://example.com/ü\x9b2J"}, label="page 7")
    space.fail_next(run, queue, "ann", retry=True, error="TimeoutError: slow")
    space.admit(run, queue, "bob")
    space.server.advance(LEASE_SECONDS + 30)
    space.fail_next(run, queue, "cleo", error="KeyError: 'title'\nsee above", traceback="Traceback:\n\tparse\x1b[2J")
    lines = space.run("explain", task).out.splitlines()
    assert re.fullmatch(r"The job 'page 7' failed \w+ ago, after 3 attempts", lines[0])
    assert lines[1:13] == [
        *("", "Input:", '  {"url": "https://example.com/ü�2J"}'),
        *("", "Error:", "  KeyError: 'title'", "  see above"),
        *("", "Traceback:", "  Traceback:", "      parse�[2J", ""),
    ]
    assert [(row[0], row[1], row[-1]) for row in (re.split(r"  +", line) for line in lines[14:])] == [
        ("1", "ann", "TimeoutError: slow"),
        ("2", "bob", "lease expired"),
        ("3", "cleo", "KeyError: 'title' …"),
    ]
    shown = json.loads(space.run("explain", "page 7", "--json").out)
    assert shown["task"]["input"] == {"url": "https://example.com/ü\x9b2J"}
    assert [attempt["outcome"] for attempt in shown["attempts"]] == ["failed", "lease expired", "failed"]


def test_an_earlier_error_is_not_blamed_for_an_expired_lease(space: Space) -> None:
    run, queue = space.scope(), space.queue(maxAttempts=2)
    task = space.submit(run, queue, input="x" * 60_000)
    space.fail_next(run, queue, retry=True, error="first", traceback="Traceback: first")
    space.admit(run, queue, "bob")
    space.server.advance(LEASE_SECONDS + 30)
    shown = space.run("explain", task).out
    assert "\nLast error:\n  the worker died, or could not renew its lease in time (worker 'bob')\n" in shown
    assert "Traceback" not in shown
    assert "attempts_exhausted; last error: the worker died" in space.run("jobs", "--state", "failed").out
    assert shown.endswith("lease expired\n")
    assert "(shortened; --json prints all of it)" in shown


def test_waiter_shows_its_position_and_the_holders(space: Space) -> None:
    run = space.scope()
    space.do("PUT", "/permits/by-name/gpu", {"units": 1})
    pool = space.do("GET", "/permits")["permits"][0]["id"]
    space.do("POST", f"/permits/{pool}/acquire", {"scopeId": run, "holder": "ann", "holderSession": "s"})
    waiter = space.do("POST", f"/permits/{pool}/wait", {"scopeId": run, "holder": "bob", "units": 1})["waiterId"]
    shown = space.run("explain", waiter).out
    assert shown.startswith("'bob' is waiting for 1 unit of the pool 'gpu', 1st in the wait queue for ")
    assert "\nann     1      " in shown
    space.do("POST", f"/permit-waiters/{waiter}/cancel", {})
    assert space.run("explain", waiter).out == "'bob' is no longer waiting for 1 unit of the pool 'gpu': CANCELLED\n"


def test_explains_a_run_and_a_queue_by_name_or_id(space: Space) -> None:
    run, queue = space.scope("tuesday"), space.queue("review")
    for key in ("one", "two"):
        space.submit(run, queue, key)
    space.admit(run, queue, "ann")
    shown = space.run("explain", "tuesday").out
    assert "The run 'tuesday' is active, " in shown
    assert "; jobs: 1 pending, 1 running" in shown
    assert "The job 'two' has not started: it is ready, but the workers are busy with other jobs" in shown
    assert "\nann " in shown
    assert space.run("explain", run).out.splitlines()[0].startswith("The run 'tuesday' is active")
    of_queue = space.run("explain", "review").out
    assert of_queue.startswith("The queue 'review' has 1 ready, 1 running")
    assert space.run("explain", queue).out.startswith("The queue 'review' has 1 ready")


def test_says_that_it_omits_some_holders_of_a_run(space, monkeypatch):
    get, run = SpaceReader.get, space.scope("tuesday")
    small_page = {f"/ops/runs/{run}": {"limit": 2}}
    monkeypatch.setattr(
        SpaceReader, "get", lambda self, path, **query: get(self, path, **query | small_page.get(path, {}))
    )
    for number in range(3):
        space.claim(run, f"page-{number}", "ann")
    assert space.run("explain", "tuesday").err.startswith("showing only part of this run's holders")


def test_unknown_name_or_id_is_an_error(space: Space) -> None:
    refused = space.run("explain", "nope")
    assert (refused.status, refused.out) == (70, "")
    assert refused.err.startswith("runstate: 'nope' not found: pass the ID of a job (tsk_…)")
    assert len(refused.err.splitlines()) == 1
    assert space.run("explain", "tsk_nope").err.startswith("runstate: NOT_FOUND: ")


@pytest.mark.parametrize(
    ("number", "word"), [(1, "1st"), (2, "2nd"), (3, "3rd"), (4, "4th"), (11, "11th"), (112, "112th"), (21, "21st")]
)
def test_ordinals(number: int, word: str) -> None:
    assert ordinal(number) == word


def test_a_run_explains_the_pending_task_of_a_child_run(space):
    run, queue = space.scope("tuesday"), space.queue("review")
    space.submit(space.do("POST", "/scopes", {"parentId": run})["id"], queue, "one")
    space.do("POST", f"/mailboxes/{queue}/pause", {})
    assert "paused" in space.run("explain", "tuesday").out


def test_a_task_that_waits_for_its_partition_has_its_position_there(space: Space) -> None:
    run, queue = space.scope(), space.queue()
    tasks = [space.submit(run, queue, key, partition="\n2026-01-01T00:00:00Z", perPartition=1) for key in "abc"]
    space.admit(run, queue)
    why, position, also, _ = space.run("explain", tasks[2]).out.splitlines()
    assert "partition '\\n2026-01-01T00:00:00Z' has 1 running job" in why
    assert position.startswith("It is 2nd in its partition")
    assert tasks[1] in also


def test_a_failed_run_and_its_first_task_lead_to_the_latest_retry(space: Space) -> None:
    run, queue = space.scope(), space.queue()
    first = latest = space.submit(run, queue)
    for _ in range(2):
        space.fail_next(run, queue)
        assert f"`runstate failed --run {run}`" in space.run("explain", run).out
        latest = space.do("POST", f"/tasks/{latest}/retry")["taskId"]
    space.admit(run, queue, "ann")
    expected = f"Its latest retry, {latest} (generation 3):\nThe job 't' is running: 'ann' holds the lease"
    assert expected in space.run("explain", first).out
    assert json.loads(space.run("explain", first, "--json").out)["latestRetry"]["id"] == latest


def test_a_task_that_its_gather_cancelled_says_which_task_to_retry(space: Space) -> None:
    run, queue = space.scope(), space.queue()
    settings = {"mailboxId": queue, "parentScopeId": run, "condition": "N_ACCEPTED", "threshold": 2}
    group = space.do("POST", "/task-groups", settings | {"expectedMembers": 2})
    _, cancelled = (space.do("POST", f"/task-groups/{group['groupId']}/tasks", {"taskKey": key}) for key in "ab")
    space.fail_next(group["scopeId"], queue)
    assert "retrying the job that called it runs this one again" in space.run("explain", cancelled["taskId"]).out


def test_a_failed_request_shows_each_error_and_task_id(space: Space) -> None:
    request, queue = space.child(space.scope(), "acme/1"), space.queue("steps")
    task = space.submit(request, queue, label="tides")
    space.fail_next(request, queue, error="KeyError: 'title'\x1b[2J")
    expected = f"The job 'tides' ({task}) in queue 'steps' failed: KeyError: 'title'�[2J"
    assert expected in space.run("explain", "acme/1").out.splitlines()
    assert json.loads(space.run("explain", "acme/1", "--json").out)["failures"][0]["id"] == task


def test_a_queue_tells_a_worker_between_jobs_from_one_that_is_not_durable(space: Space) -> None:
    run, queue = space.scope(), space.queue()
    space.submit(run, queue)
    job = space.do("POST", "/tasks/admit", {"scopeId": run, "mailboxId": queue, **DURABLE_WORKER})
    step = {"token": job["token"], "format": 1, "records": [{"number": 1, "kind": "step", "body": "{}"}]}
    space.do("POST", f"/messages/{job['messageId']}/steps", step)
    space.do("POST", f"/messages/{job['messageId']}/postpone", {"token": job["token"], "delayMs": 0})
    assert space.run("explain", "q").out.startswith("The queue 'q' has 1 ready, 0 running\n")
    space.server.advance(60)
    assert "1 waiting for a free worker with durable=True" in space.run("explain", "q").out
    space.submit(run, queue, "other")
    space.do("POST", "/tasks/admit", {"scopeId": run, "mailboxId": queue, "holder": "old", "holderSession": "s"})
    assert "its workers have skipped jobs of history format 1 for" in space.run("explain", "q").out
