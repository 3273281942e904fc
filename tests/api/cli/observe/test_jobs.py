"""`runstate jobs`."""

import json

from tests.api.support.cli_space import Space


def test_lists_running_jobs_before_pending_ones(space: Space) -> None:
    run, queue = space.scope(), space.queue()
    tasks = [space.submit(run, queue, f"t{number}") for number in range(3)]
    working = space.admit(run, queue, "ann")
    rows = [line.split() for line in space.run("jobs").out.splitlines()[1:]]
    assert [row[:4] for row in rows] == [
        [tasks[0], "RUNNING", "q", "t0"],
        [tasks[1], "PENDING", "q", "t1"],
        [tasks[2], "PENDING", "q", "t2"],
    ]
    assert rows[0][6:10] == ["ann", "lease", "expires", "in"]
    space.do(
        "POST", f"/messages/{working['messageId']}/nack", {"token": working["token"], "retry": False, "error": "no"}
    )
    assert tasks[0] not in space.run("jobs").out
    assert "handler_error: no" in space.run("jobs", "--state", "failed").out


def test_paused_jobs_are_found_behind_other_pending_ones(space, monkeypatch):
    monkeypatch.setattr("runstate_api.cli.client.space_reader.PAGE_ROWS", 2)
    run = space.scope()
    queue = space.queue()
    delayed = [space.submit(run, queue, f"later-{number}", delaySeconds=9_000) for number in range(3)]
    paused = space.submit(run, queue, "polls")
    work = space.admit(run, queue, "ann")
    space.do("POST", f"/messages/{work['messageId']}/postpone", {"token": work["token"], "delayMs": 9_000_000})

    def listed(*flags):
        return [job["id"] for job in json.loads(space.run("jobs", "--json", "--state", *flags).out)]

    assert listed("paused", "--limit", "1") == [paused]
    assert listed("PENDING") == [*delayed, paused]


def test_filters_by_queue_and_run(space: Space) -> None:
    first, second, queue, other = space.scope("a"), space.scope("b"), space.queue("q"), space.queue("other")
    wanted = space.submit(first, queue)
    space.submit(second, queue)
    space.submit(first, other, "t2")
    found = json.loads(space.run("jobs", "--run", "a", "--queue", "q", "--json").out)
    assert [task["id"] for task in found] == [wanted]
    assert len(json.loads(space.run("jobs", "--queue", "q", "--json").out)) == 2


def test_reports_when_there_are_no_jobs(space: Space) -> None:
    assert space.run("jobs").err == "no unfinished jobs found; use --state all to include every state\n"
    assert space.run("jobs", "--state", "all").err == "no jobs found\n"
