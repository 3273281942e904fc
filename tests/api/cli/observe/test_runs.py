"""`runstate runs`."""

import json

from tests.api.support.cli_space import Space


def test_lists_active_runs_unless_a_state_is_given(space: Space) -> None:
    first, second = space.scope("first"), space.scope("second")
    space.do("POST", f"/scopes/{first}/cancel", {})
    shown = space.run("runs")
    assert (shown.status, shown.err) == (0, "")
    heading, row = shown.out.splitlines()
    assert heading.split() == ["ID", "NAME", "STATE", "AGE", "DEADLINE", "PARENT"]
    assert row.split()[:3] == [second, "second", "ACTIVE"]
    assert first in space.run("runs", "--state", "cancelled").out
    everything = json.loads(space.run("runs", "--state", "all", "--json").out)
    assert [run["id"] for run in everything] == [first, second]


def test_lists_the_children_of_a_run(space: Space) -> None:
    root = space.scope("root")
    child = space.do("POST", "/scopes", {"parentId": root, "name": "child"})["id"]
    for named in ("root", root):
        (found,) = json.loads(space.run("runs", "--run", named, "--json").out)
        assert found["id"] == child
    assert (
        space.run("runs", "--run", "child").err
        == f"no active runs found under {child}; use --state all to include every state\n"
    )


def test_empty_result_is_a_message_or_an_empty_json_list(space: Space) -> None:
    shown = space.run("runs")
    assert (shown.status, shown.out) == (0, "")
    assert shown.err.startswith("no active runs found in space tests")
    assert json.loads(space.run("runs", "--json").out) == []


def test_reports_when_the_limit_truncates_the_list(space: Space) -> None:
    for number in range(3):
        space.scope(f"r{number}")
    shown = space.run("runs", "--limit", "2")
    assert len(shown.out.splitlines()) == 3
    assert shown.err == "showing the first 2; raise --limit to see more\n"


def test_a_child_of_a_stopped_run_is_listed_as_cancelled(space):
    root = space.scope("root")
    child = space.do("POST", "/scopes", {"parentId": root})["id"]
    space.do("POST", f"/scopes/{root}/cancel", {})
    assert child not in space.run("runs").out
    assert child in space.run("runs", "--state", "cancelled").out
