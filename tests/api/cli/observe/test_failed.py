"""`runstate failed`, and labels and failure counts in the other listings."""

import json
import re

import pytest


def cells(output):
    return [re.split(r"  +", line) for line in output.splitlines()[1:]]


def test_lists_current_failures_of_a_queue_and_a_run(space):
    nightly, other, crawl, review = (
        space.scope("nightly"),
        space.scope("other"),
        space.queue("crawl"),
        space.queue("review"),
    )
    ids = []
    for number, (run, queue) in enumerate([(nightly, crawl), (nightly, review), (other, crawl)]):
        space.submit(run, queue, f"q:943c{number}", input=f"https://example.com/{number}")
        ids.append(space.fail_next(run, queue, error="KeyError: \x1b[2J\nmore"))
    space.do("POST", f"/scopes/{other}/complete", {})
    assert [row[:5] + row[6:] for row in cells(space.run("failed", "--queue", "crawl").out)] == [
        [ids[0], "crawl", "nightly", "https://example.com/0", "1", "yes", "KeyError: �[2J …"],
        [ids[2], "crawl", "other", "https://example.com/2", "1", "no", "KeyError: �[2J …"],
    ]
    assert [task["id"] for task in json.loads(space.run("failed", "--run", "nightly", "--json").out)] == ids[:2]
    (queue,) = (row for row in cells(space.run("queues").out) if row[0] == "review")
    assert queue[7] == "1"
    space.do("POST", f"/tasks/{ids[1]}/retry", {})
    assert space.run("failed", "--queue", "review").err == "no failed jobs found\n"


@pytest.mark.parametrize("command", [("jobs",), ("holders",), ("events",), ("explain", "r")])
def test_a_task_is_shown_by_its_label(space, command):
    run, queue = space.scope(), space.queue()
    space.submit(run, queue, "q:943c6d3c", input="https://example.com/7")
    space.admit(run, queue)
    shown = space.run(*command).out
    assert "https://example.com/7" in shown
    assert "943c6d3c" not in shown


def test_a_request_is_named_by_its_key(space):
    request, queue = space.child(space.scope("service"), "req-17"), space.queue()
    space.submit(request, queue)
    space.fail_next(request, queue, retry=False)
    assert cells(space.run("failed").out)[0][2] == "req-17"
