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


def test_one_queue_shows_its_largest_partitions(space: Space) -> None:
    run, queue = space.scope(), space.queue()
    names = ["acme\n\x1b[2J"] * 3 + [f"small-{number}" for number in range(20)]
    tasks = [{"taskKey": str(number), "partition": name, "perPartition": 1} for number, name in enumerate(names)]
    space.do("POST", "/tasks/submit-many", {"scopeId": run, "mailboxId": queue, "tasks": tasks})
    space.admit(run, queue)
    lines = space.run("queues", "q").out.splitlines()
    assert lines[1].endswith("2 held back by a partition")
    assert lines[4].split() == ["acme\ufffd\ufffd[2J", "r", "2", "1", "1"]
    for command in (("queues", "q"), ("queues", "q", "--json"), ("explain", "q")):
        assert space.run(*command).err == "showing the 20 largest of 21 partitions\n"
    assert lines[4] in space.run("explain", "q").out


def test_one_queue_shows_when_its_schedules_fire_or_why_they_wait(space: Space) -> None:
    where = {"scopeId": space.scope(), "mailboxId": space.queue(backlogLimit=1)}
    for name, seconds in (("slow", 60), ("full", 90), ("later", 9_000)):
        space.do("POST", "/schedules", where | {"name": name, "everySeconds": seconds})
    space.do("POST", "/schedules", where | {"name": "yearly", "cron": "0 3 1 1 *", "timeZone": "Europe/Berlin"})
    for _ in range(2):
        space.server.advance(61)
    rows = {name: " ".join(cells) for name, *cells in map(str.split, space.run("queues", "q").out.splitlines()[4:])}
    assert rows["slow"].endswith(f"skipped until {space.do('GET', '/tasks')['tasks'][0]['id']} ends")
    assert rows["full"] == "r every 1m30s - retrying: the backlog is full"
    assert rows["later"] == "r every 2h30m - in 2h"
    assert rows["yearly"].startswith("r 0 3 1 1 * Europe/Berlin")
    shown = json.loads(space.run("queues", "q", "--limit", "3", "--json").out)
    assert (len(shown["schedules"]), shown["moreSchedules"]) == (3, True)
