"""`runstate cancel` and `runstate wake`."""

import json

from tests.api.support.durable_job import DurableJob


def test_a_cancelled_task_can_be_retried_and_its_id_follows_the_retry(space):
    task = space.submit(space.scope(), space.queue(), input="report")
    assert f"job 'report' ({task}) is cancelled" in space.run("cancel", "report", "--reason", "wrong month").out
    assert space.do("GET", f"/tasks/{task}")["outcomeReason"] == "wrong month"
    for command in ("cancel", "wake"):
        assert "has already ended (cancelled); nothing was changed" in space.run(command, task).out
    assert "For a cancelled job, pass its ID" in space.run("retry", "report").err
    (retried,) = json.loads(space.run("retry", task, "--json").out)
    assert f"({retried['taskId']}, generation 2) is cancelled" in space.run("cancel", task).out


def test_an_ambiguous_or_unknown_name_cancels_nothing(space):
    ids = [space.submit(space.scope(name), space.queue()) for name in ("monday", "tuesday")]
    assert f"2 unfinished jobs are named 't'; pass one of their IDs: {', '.join(ids)}" in space.run("cancel", "t").err
    assert "no unfinished job has the ID, label or key 'nope'" in space.run("cancel", "nope").err
    assert [task["state"] for task in space.do("GET", "/tasks")["tasks"]] == ["PENDING"] * 2


def test_only_a_job_that_has_freed_its_worker_is_shown_as_paused(space):
    run, queue = space.scope(), space.queue(retryDelaySeconds=3600)

    def settle_new(key, how, **body):
        task = space.submit(run, queue, key)
        work = space.admit(run, queue, "ann")
        space.do("POST", f"/messages/{work['messageId']}/{how}", {"token": work["token"], **body})
        return task

    paused = settle_new("polls", "postpone", delayMs=9_000_000)
    others = [
        settle_new("backs-off", "nack", retry=True),
        space.submit(run, queue, "later", delaySeconds=9_000),
        space.submit(run, queue, "ready"),
    ]
    space.run("pause", queue)
    states = dict(line.split()[:2] for line in space.run("jobs").out.splitlines()[1:])
    assert states == {paused: "PAUSED"} | dict.fromkeys(others, "PENDING")
    assert {task["state"] for task in json.loads(space.run("jobs", "--json").out)} == {"PENDING"}
    assert [space.run("explain", task).out.partition(":")[0] for task in others] == [
        "The job 'backs-off' is waiting to run again",
        "The job 'later' has not started",
        "The job 'ready' has not started",
    ]


def test_wakes_a_paused_task_whose_deliveries_use_no_attempt(space):
    run, queue = space.scope(), space.queue()
    task = space.submit(run, queue, partition="acme", perPartition=1)

    def postpone(work):
        space.do("POST", f"/messages/{work['messageId']}/postpone", {"token": work["token"], "delayMs": 9_000_000})

    work = space.admit(run, queue, "ann")
    assert "is running; if this attempt ends with a delay" in space.run("wake", task).out
    postpone(work)
    postpone(space.admit(run, queue, "bob"))
    assert "partition 'acme'; wakes in 2h" in space.run("jobs").out
    explained = space.run("explain", task).out
    assert "is paused and becomes ready in 2h" in explained
    assert "It is in partition 'acme', which runs at most 1 at a time" in explained
    assert explained.endswith("paused 2 times, last for 2h; no attempt used\n")
    assert space.run("wake", task).out.endswith("starts in its turn\n")
    space.fail_next(run, queue, "cy")
    assert [line.split()[:2] for line in space.run("explain", task).out.splitlines()[-2:]] == [
        ["-", "bob"],
        ["1", "cy"],
    ]


def test_a_declined_job_names_its_build_until_it_is_given_back(space):
    job = DurableJob(space.do).start().decline()
    for command in (["queues"], ["explain", job.id]):
        assert "`RUNSTATE_BUILD=3f2a RUNSTATE_LEFTOVERS=1`" in space.run(*command).out
    assert "declined by build 'new'" in space.run("jobs").out
    given_back = space.run("wake", "--declined", "ticket-17").out
    assert given_back == "gave 1 declined job of queue 'ticket-17' back to all builds\n"
    assert "declinedBy" not in space.do("GET", f"/tasks/{job.id}")
    job.start("worker-2").settle("complete")
    attempts = [
        line.split() for line in space.run("explain", job.id).out.splitlines() if " ago " in line and line[0] == "1"
    ]
    assert [(cells[1], cells[-1]) for cells in attempts] == [("worker-1", "new"), ("worker-2", "succeeded")]
