"""Behaviour shared by the list commands: name lookup and usage errors."""

import json

import pytest

from runstate_api.cli.common import run_lookup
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
    refused = space.run("jobs", "--run", "part")
    assert refused.status == 70
    assert refused.err == f"runstate: 2 active runs are named 'part'; pass one of their IDs: {', '.join(ids)}\n"


def test_a_key_means_its_child_unless_another_run_has_that_key_or_name(space: Space) -> None:
    root = space.scope("root")
    first = space.child(root, "req-1", customer="acme")
    assert "Key: req-1\nTags: customer=acme\n" in space.run("explain", "req-1").out
    second = space.child(space.scope("other"), "req-1")
    assert space.run("explain", "req-1").err.endswith(f"pass one of their IDs: {first}, {second}\n")
    impostor = space.child(root, "root")
    assert space.run("stop", "root", "--yes").err.endswith(f"pass one of their IDs: {impostor}, {root}\n")


def test_stop_picks_the_only_active_child_of_a_name_unless_the_children_have_keys(space: Space) -> None:
    root = space.scope("root")
    for key, name in ((None, "batch"), ("req-1", "research")):
        space.do("POST", f"/scopes/{space.child(root, key, name=name)}/complete", {})
    batch, _ = space.child(root, name="batch"), space.child(root, "req-2")
    assert batch in space.run("stop", "batch", "--yes").out
    assert "2 child runs are named 'research'; pass the key or ID" in space.run("stop", "research", "--yes").err


def test_a_name_of_many_children_is_rejected_unless_their_root_has_it(
    space: Space, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_lookup, "PAGE_ROWS", 2)
    root = space.scope("research")
    for number in range(3):
        space.child(root, f"a{number}")
        space.child(root, f"b{number}", name="step")
    assert "2 or more child runs are named 'step'" in space.run("explain", "step").err
    assert root in space.run("stop", "research", "--yes").out


def test_the_tasks_of_a_request_are_found_from_its_root(space: Space) -> None:
    task = space.submit(space.child(space.child(space.scope("root"), "req-1")), space.queue())
    assert task not in space.run("jobs", "--run", "root").out
    assert task in space.run("jobs", "--run", "root", "--descendants").out
    assert f"Its next job, {task}" in space.run("explain", "root").out


def test_unknown_name_error_suggests_alternatives(space: Space) -> None:
    assert space.run("jobs", "--run", "x").err == (
        "runstate: run 'x' not found; list the runs with `runstate runs --state all --newest`\n"
    )
    assert space.run("jobs", "--queue", "x").err == "runstate: queue 'x' not found; this space has no queues\n"
    space.queue("review")
    assert space.run("jobs", "--queue", "x").err == "runstate: queue 'x' not found; queues include: review\n"


@pytest.mark.parametrize("limit", ["0", "-1", "many"])
def test_limit_must_be_a_positive_integer(space: Space, limit: str) -> None:
    with pytest.raises(SystemExit) as ended:
        space.run("jobs", f"--limit={limit}")
    assert ended.value.code == 64


@pytest.mark.parametrize("form", [(), ("--json",)])
@pytest.mark.parametrize("command", ["runs", "queues", "jobs", "failed", "holders", "waits", "events"])
def test_only_a_truncated_list_says_so(space: Space, command: str, form: tuple[str, ...]) -> None:
    for name in ("a", "b"):
        run, queue = space.scope(name), space.queue(name)
        for key in ("failed", "running", "waiting"):
            space.submit(run, queue, key)
        space.fail_next(run, queue)
        space.admit(run, queue)
    rows = json.loads(space.run(command, "--json").out)
    assert space.run(command, *form, "--limit", str(len(rows))).err == ""
    cut = space.run(command, *form, "--limit", "1")
    assert " 1; raise --limit to see more" in cut.err
    if form:
        (row,) = json.loads(cut.out)
        assert command != "events" or row == rows[-1]
    else:
        assert len(cut.out.splitlines()) == 2
