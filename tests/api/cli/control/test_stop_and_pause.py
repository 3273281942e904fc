"""`runstate stop`, `pause` and `resume`, and the errors that all changing commands share."""

import asyncio
import io
import json

import pytest

from runstate_api.cli import main
from tests.api.support.server import served


class Terminal(io.StringIO):
    def isatty(self):
        return True


def state(space, run):
    return space.do("GET", f"/scopes/{run}")["effective"]


def test_stop_needs_yes_without_a_terminal(space, monkeypatch):
    run = space.scope("nightly")
    task = space.submit(run, space.queue())
    monkeypatch.setattr("sys.stdin", io.StringIO("y\n"))
    refused = space.run("stop", "nightly")
    assert (refused.status, state(space, run)) == (64, "ACTIVE")
    assert refused.err.endswith("nothing was changed. To confirm, pass --yes\n")
    assert space.run("stop", "nightly", "--yes").out == f"run 'nightly' ({run}) is cancelled\n"
    assert space.do("GET", f"/tasks/{task}")["state"] == "CANCELLED"
    assert space.run("stop", run).out.endswith("has already ended (cancelled); nothing was changed\n")


@pytest.mark.parametrize(("typed", "expected"), [("y\n", "CANCELLED"), ("\n", "ACTIVE"), ("", "ACTIVE")])
def test_stop_asks_on_a_terminal(space, monkeypatch, typed, expected):
    run = space.scope("nightly")
    monkeypatch.setattr("sys.stdin", Terminal(typed))
    assert "Continue? [y/N]" in space.run("stop", "nightly").err
    assert state(space, run) == expected


def test_a_paused_queue_is_shown_and_delivers_after_resume(space):
    run, queue = space.scope(), space.queue("crawl")
    task = space.submit(run, queue)
    assert space.run("pause", "crawl").out.startswith("queue 'crawl' is paused")
    assert space.run("queues").out.splitlines()[1].endswith("  the queue is paused")
    assert not space.admit(run, queue)
    assert json.loads(space.run("resume", queue, "--json").out)["paused"] is False
    assert space.admit(run, queue)["taskId"] == task


def test_an_unknown_queue_lists_the_others_without_their_escapes(space):
    space.do("POST", "/mailboxes", {"name": "a\u202eb"})
    assert space.run("pause", "crawl").err == "runstate: queue 'crawl' not found; queues include: a�b\n"


@served
async def test_a_missing_permission_is_named_with_the_remedy(api, monkeypatch, capsys):
    await api.call("POST", "/mailboxes", {"name": "q"})
    key = await api.operate("POST", f"/spaces/{api.space}/keys", {"name": "viewer", "permissions": ["read"]})
    monkeypatch.setenv("RUNSTATE_API_KEY", key["key"])
    assert await asyncio.to_thread(main, ["pause", "q", "--endpoints", api.url]) == 70
    error = capsys.readouterr().err
    assert "lacks the permission resource_config" in error.replace("'", "")
    assert "runstate key create" in error
