"""Behaviour shared by the list commands: name lookup and usage errors."""

import pytest

from tests.api.support.cli_space import Space


def test_a_name_means_the_active_run_before_one_that_has_ended(space: Space) -> None:
    old = space.scope("tuesday")
    space.do("POST", f"/scopes/{old}/complete", {})
    assert "'tuesday' is completed" in space.run("explain", "tuesday").out
    space.scope("tuesday")
    assert "'tuesday' is active" in space.run("explain", "tuesday").out


def test_ambiguous_name_error_lists_the_ids(space: Space) -> None:
    root = space.scope("root")
    ids = [space.do("POST", "/scopes", {"parentId": root, "name": "part"})["id"] for _ in range(2)]
    refused = space.run("tasks", "--run", "part")
    assert refused.status == 70
    assert refused.err == f"runstate: 2 active runs are named 'part'; pass one of their IDs: {', '.join(ids)}\n"


def test_unknown_name_error_suggests_alternatives(space: Space) -> None:
    assert space.run("tasks", "--run", "x").err == (
        "runstate: run 'x' not found; list the active runs with `runstate runs`\n"
    )
    assert space.run("tasks", "--queue", "x").err == "runstate: queue 'x' not found; this space has no queues\n"
    space.queue("review")
    assert space.run("tasks", "--queue", "x").err == "runstate: queue 'x' not found; queues include: review\n"


@pytest.mark.parametrize("limit", ["0", "-1", "many"])
def test_limit_must_be_a_positive_integer(space: Space, limit: str) -> None:
    with pytest.raises(SystemExit) as ended:
        space.run("tasks", f"--limit={limit}")
    assert ended.value.code == 64
