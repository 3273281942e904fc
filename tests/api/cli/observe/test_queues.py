"""`runstate queues`."""

import json

from tests.api.support.cli_space import Space


def test_shows_the_backlog_and_its_cause(space: Space) -> None:
    run, queue = space.scope(), space.queue("review")
    space.do("PUT", "/permits/by-name/gpu", {"units": 2})
    for number in range(3):
        space.submit(run, queue, f"t{number}", requirements={"pools": [{"name": "gpu", "units": 2}]})
    space.admit(run, queue)
    heading, row = space.run("queues").out.splitlines()
    assert heading.split("  ")[0] == "QUEUE"
    assert row.split()[:2] == ["review", "2"]
    assert row.endswith("2 waiting: the pool 'gpu' has 0 of 2 units free, 2 needed")
    (told,) = json.loads(space.run("queues", "--json").out)
    assert (told["name"], told["ready"], told["leased"]) == ("review", 2, 1)


def test_reports_when_there_are_no_queues(space: Space) -> None:
    assert space.run("queues").err == (
        "no queues found in space tests; a queue is created when a worker or producer first uses it\n"
    )
