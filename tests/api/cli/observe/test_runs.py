"""`runstate runs`."""

import json

import pytest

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
    assert shown.err.startswith("showing the oldest 2; raise --limit to see more, or use --newest")
    assert space.run("runs", "--limit", "2", "--json").err == shown.err
    assert space.run("runs", "--limit", "3").err == ""


def test_filters_requests_by_key_tag_and_time(space: Space) -> None:
    root = space.scope("root")
    old = space.child(root, "a", customer="acme", plan="pro")
    space.do("POST", f"/scopes/{old}/complete", {})
    space.server.advance("3h1m")
    space.child(root, "b", customer="acme", plan="free")
    space.child(root, "c", customer="initech", plan="pro")

    def keys(*flags: str) -> str:
        shown = space.run("runs", "--parent", "root", "--state", "all", "--json", *flags)
        return "".join(run["key"] for run in json.loads(shown.out))

    assert keys("--newest") == "cba"
    assert keys("--tag", "customer=acme") == "ab"
    assert keys("--tag", "plan=pro", "--tag", "customer=initech", "--limit", "1") == "c"
    assert (keys("--since", "2h"), keys("--until", "2h")) == ("bc", "a")
    assert keys("--since", space.do("GET", f"/scopes/{old}")["createdAt"], "--until", "1h") == "a"
    assert space.run("runs", "--since", "1h", "--until", "2h").status == 64
    heading, row = space.run("runs", "--key", "a").out.splitlines()
    assert heading.split() == ["ID", "NAME", "KEY", "STATE", "AGE", "DEADLINE", "PARENT", "TAGS"]
    assert row.split() == [old, "research", "a", "COMPLETED", "3h", "-", root, "customer=acme", "plan=pro"]


@pytest.mark.parametrize("flag", ["--since=20260131", "--since=01/02/2026", "--until=9999999d", "--tag=acme", "--key="])
def test_rejects_an_unclear_filter(space: Space, flag: str) -> None:
    with pytest.raises(SystemExit, match="64"):
        space.run("runs", flag)


def test_a_child_of_a_stopped_run_is_listed_as_cancelled(space):
    root = space.scope("root")
    child = space.do("POST", "/scopes", {"parentId": root})["id"]
    space.do("POST", f"/scopes/{root}/cancel", {})
    assert child not in space.run("runs").out
    assert child in space.run("runs", "--state", "cancelled").out
