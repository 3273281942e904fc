"""`runstate waits`."""

import json

from tests.api.support.cli_space import Space


def test_lists_waiters_with_resources_and_holders(space: Space) -> None:
    run = space.scope()
    pool = space.do("PUT", "/permits/by-name/gpu", {"units": 2})["id"]
    holder = {"scopeId": run, "holder": "ann", "holderSession": "s", "units": 2}
    space.do("POST", f"/permits/{pool}/acquire", holder)
    first, second = (
        space.do("POST", f"/permits/{pool}/wait", {"scopeId": run, "holder": name, "units": 1})["waiterId"]
        for name in ("bob", "cleo")
    )
    quota = space.do("PUT", "/allowances/by-name/search", {"unitsLimit": 1, "windowSeconds": 3600})["id"]
    space.do("POST", f"/allowances/{quota}/consume", {"scopeId": run, "holder": "ann"})
    space.do("POST", f"/allowances/{quota}/wait", {"scopeId": run, "holder": "dan", "units": 1, "ttlSeconds": 600})
    space.do("PUT", "/barriers/by-name/all", {"scopeId": run, "target": 3})
    space.do("POST", "/once/acquire", {"scopeId": run, "key": "k", "holder": "eve", "holderSession": "s"})

    lines = space.run("waits").out.splitlines()[1:]
    assert lines[0].startswith("pool gpu, needs 1 of 2")
    assert [(line.split()[6:8], line.split()[-1]) for line in lines[:2]] == [
        (["1", "bob"], first),
        (["2", "cleo"], second),
    ]
    assert "ann (in " in lines[0]
    assert any(line.startswith("quota search, needs 1 of 1") and "0 free" in line for line in lines)
    assert any(line.startswith("once k ") and "eve (in " in line for line in lines)
    (waiting,) = json.loads(space.run("waits", "--type", "quota", "--json").out)
    assert (waiting["type"], waiting["holder"]) == ("quota", "dan")


def test_queued_tasks_count_as_waiting(space: Space) -> None:
    run, queue = space.scope(), space.queue("crawl")
    space.queue("empty")
    for key, delay in (("a", 0), ("b", 0), ("c", 600)):
        space.submit(run, queue, key, delaySeconds=delay)
    (line,) = space.run("waits").out.splitlines()[1:]
    assert line.split()[:9] == ["queue", "crawl", "-", "2", "ready,", "1", "delayed", "or", "paused"]
    assert [row["mailboxId"] for row in json.loads(space.run("waits", "--type", "queue", "--json").out)] == [queue]


def test_reports_when_there_are_no_waiters(space: Space) -> None:
    assert space.run("waits").err == "no waiters or queued jobs found\n"
    assert space.run("waits", "--type", "claim").err == "no claim waiters found\n"
