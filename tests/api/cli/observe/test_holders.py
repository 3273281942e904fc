"""`runstate holders`."""

import json
from datetime import UTC, datetime

from runstate_api.cli.observe.holders import lease_left
from tests.api.support.cli_space import Space


def test_lists_and_filters_holders(space: Space) -> None:
    run, other, queue = space.scope("a"), space.scope("b"), space.queue()
    space.submit(run, queue, "page")
    space.admit(run, queue, "ann")
    space.claim(run, "file", "bob")
    space.claim(other, "door", "bob")
    held = [line.split()[:3] for line in space.run("holders").out.splitlines()[1:]]
    assert sorted(held) == [["ann", "job", "page"], ["bob", "claim", "door"], ["bob", "claim", "file"]]
    of_run = json.loads(space.run("holders", "--run", "a", "--holder", "bob", "--json").out)
    assert [(row["holder"], row["name"]) for row in of_run] == [("bob", "file")]
    for type_ in ("job", "task"):
        of_type = json.loads(space.run("holders", "--type", type_, "--json").out)
        assert [(row["kind"], row["name"]) for row in of_type] == [("task", "page")]


def test_reports_when_there_are_no_holders(space: Space) -> None:
    assert space.run("holders").err == "no holders found\n"


def test_a_holder_that_should_have_renewed_is_late() -> None:
    now = datetime(2030, 1, 1, tzinfo=UTC)
    held = {"leaseExpiresAt": "2030-01-01T00:00:04.000Z", "leaseSeconds": 30}
    assert lease_left(held, now) == "in 4s late"
    assert lease_left({**held, "leaseSeconds": 20}, now) == "in 4s"
