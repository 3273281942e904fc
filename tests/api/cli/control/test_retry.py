"""`runstate retry`."""

import json

import pytest

from runstate_api.cli.client.space_writer import SpaceWriter
from tests.api.support.durable_job import DurableJob


def failed_task(space, run, queue, key, **more):
    space.submit(run, queue, key, input=f"page {key}", **more)
    return space.fail_next(run, queue)


def failures(space):
    return [task["id"] for task in space.do("GET", "/failed-tasks")["tasks"]]


def test_retries_by_id_label_or_key_and_only_once(space):
    run, queue = space.scope(), space.queue()
    first, _, _, untouched = (failed_task(space, run, queue, key) for key in "abcd")
    retried = json.loads(space.run("retry", first, "page b", "c", "--json").out)
    assert [(task["generation"], task["created"]) for task in retried] == [(2, True)] * 3
    assert failures(space) == [untouched]
    again = space.run("retry", first)
    assert again.out == f"{first} already has a later job, {retried[0]['taskId']} (generation 2, pending)\n"
    assert f"It is generation 2, a retry of {first}" in space.run("explain", retried[0]["taskId"]).out


def test_the_first_id_retries_the_latest_generation_if_that_has_failed_too(space):
    run, queue = space.scope(), space.queue()
    first = failed_task(space, run, queue, "a")
    space.run("retry", first)
    second = space.fail_next(run, queue)
    (retried,) = json.loads(space.run("retry", first, "--json").out)
    assert (retried["retryOf"], retried["generation"], retried["created"]) == (second, 3, True)
    assert space.run("retry", first).out.endswith(f"{retried['taskId']} (generation 3, pending)\n")


def test_an_ambiguous_or_unknown_name_retries_nothing(space):
    queue = space.queue()
    ids = [failed_task(space, space.scope(name), queue, "a") for name in ("monday", "tuesday")]
    assert (
        f"2 failed jobs are named 'page a'; pass one of their IDs: {', '.join(ids)}" in space.run("retry", "page a").err
    )
    assert "no failed job has the ID, label or key 'nope'" in space.run("retry", ids[0], "nope").err
    assert failures(space) == ids
    assert space.run("retry", "page a", "--run", "monday").status == 0
    assert failures(space) == ids[1:]


def test_a_task_of_an_ended_run_is_an_error_that_spares_the_others(space):
    ended, active, queue = space.scope("ended"), space.scope("active"), space.queue()
    ids = [failed_task(space, run, queue, "a") for run in (ended, active)]
    space.do("POST", f"/scopes/{ended}/cancel", {})
    result = space.run("retry", *ids)
    assert result.status == 70
    assert "run 'ended' is CANCELLED; submit its input in an active run" in result.err
    assert result.out.startswith(f"{ids[1]} retried as tsk_")
    assert space.run("retry", "--all").out.startswith("retried 0 jobs; skipped 1 that cannot be retried")


def test_all_follows_the_cursor_within_its_filter(space):
    run, queue, other = space.scope(), space.queue("crawl"), space.queue("other")
    for number in range(101):
        failed_task(space, run, queue, str(number))
    untouched = failed_task(space, run, other, "x")
    assert json.loads(space.run("retry", "--all", "--queue", "crawl", "--json").out) == {"changed": 101, "skipped": 0}
    assert failures(space) == [untouched]


def test_a_tag_selects_one_customers_failures_within_the_other_filters(space):
    service, crawl, other = space.scope("service"), space.queue("crawl"), space.queue("other")
    acme, globex = (space.child(service, name, customer=name) for name in ("acme", "globex"))
    untouched = [failed_task(space, globex, crawl, str(number)) for number in range(101)]  # a page without a match
    places = (acme, crawl), (space.child(acme), other), (space.child(space.scope("batch"), customer="acme"), crawl)
    ids = [failed_task(space, run, queue, "a") for run, queue in places]
    tag = ("--tag", "customer=acme", "--json")
    assert [task["id"] for task in json.loads(space.run("failed", *tag, "--limit", "3").out)] == ids
    narrowed = space.run("retry", "--all", *tag, "--queue", "crawl", "--run", "service")
    assert json.loads(narrowed.out) == {"changed": 1, "skipped": 0}
    assert [task["id"] for task in json.loads(space.run("failed", *tag).out)] == ids[1:]
    assert json.loads(space.run("retry", "--all", *tag).out) == {"changed": 2, "skipped": 0}
    assert [task["id"] for task in json.loads(space.run("failed", "--limit", "200", "--json").out)] == untouched


@pytest.mark.parametrize("command", [("failed",), ("retry", "--all")])
def test_rejects_a_second_tag(space, command):
    twice = space.run(*command, "--tag", "customer=acme", "--tag", "plan=free")
    assert (twice.status, "pass --tag once" in twice.err) == (64, True)


def test_all_neither_counts_nor_skips_a_task_that_a_worker_reopens_between_pages(space, monkeypatch):
    run, queue = space.scope(), space.queue()
    *_, step, _ = (failed_task(space, run, queue, str(number)) for number in range(102))
    change = SpaceWriter.change

    def change_and_reopen(*arguments):
        page = change(*arguments)
        space.do("POST", f"/tasks/{step}/reopen", {"retriedAt": "2100-01-01T00:00:00Z"})
        return page

    monkeypatch.setattr(SpaceWriter, "change", change_and_reopen)
    assert space.run("retry", "--all").out == "retried 101 jobs\n"
    assert space.do("GET", f"/mailboxes/{queue}")["ready"] == 102


@pytest.mark.parametrize("arguments", [(), ("--queue", "q"), ("tsk_1", "--all")])
def test_needs_either_tasks_or_all(space, arguments):
    result = space.run("retry", *arguments)
    assert (result.status, "either the jobs to retry or --all" in result.err) == (64, True)


def test_a_retry_from_a_step_discards_only_after_confirmation(space):
    job = DurableJob(space.do).start()
    job.model(count=3)
    job.send("approval")
    job.fail()
    asked = space.run("retry", "ticket-17", "--from-step", "2")
    assert (asked.status, failures(space)) == (64, [job.id])
    assert f"discards 2 steps of job 'ticket-17' ({job.id}), from step 2 on, and 1 pending message." in asked.err
    assert "ticket-17 retried from step 2 as tsk_" in space.run("retry", "ticket-17", "--from-step", "2", "--yes").out
    history = space.do("GET", f"/tasks/{job.id}/steps")
    assert [record.get("discarded", False) for record in history["records"]] == [False, True, True]
    job.start().fail()
    (retried,) = json.loads(space.run("retry", job.id, "--from-step", "1", "--yes", "--json").out)
    assert retried["generation"] == 3


@pytest.mark.parametrize("is_agent", [False, True])
def test_a_retry_from_a_step_says_what_becomes_of_the_jobs_that_were_sent_since(space, is_agent):
    job = DurableJob(space.do).start()
    where = {"parentScopeId": space.do("PUT", "/runs/support", {})["id"], "mailboxId": space.queue("publishers")}
    owner = {"ownerKey": "ticket-17", "ownerId": job.id, "cancelWithStep": is_agent}
    members = []
    for name in ("kept", "discarded"):
        space.server.advance("1s")
        fields = {"name": name, "condition": "ALL_TERMINAL", "ownerStep": job.append("step")}
        group = space.do("POST", "/task-groups", where | owner | fields)["groupId"]
        members.append(space.do("POST", f"/task-groups/{group}/tasks", {"taskKey": name, "input": 1})["taskId"])
    job.fail()
    out = space.run("retry", job.id, "--from-step", "2", "--yes").out
    assert ("discarded gathers are being cancelled" if is_agent else f"keep running: {members[1]}. To stop") in out


def test_a_retry_from_a_step_needs_one_ended_task_with_that_step(space):
    job = DurableJob(space.do).start()
    job.model()
    assert "it is running, not failed or cancelled; cancel it" in space.run("retry", job.id, "--from-step", "1").err
    job.fail()
    assert "it has no such step" in space.run("retry", job.id, "--from-step", "2", "--yes").err
    for tasks in (["--all"], [job.id, job.id]):
        assert "pass exactly one job" in space.run("retry", *tasks, "--from-step", "1", "--yes").err
    assert failures(space) == [job.id]
