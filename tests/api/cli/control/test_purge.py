"""`runstate purge`."""

import io
import json
import re

import pytest


def ended(space, name):
    run = space.scope(name)
    space.do("POST", f"/scopes/{run}/complete", {})
    return run


def remaining(space):
    return [run["id"] for run in space.do("GET", "/scopes")["scopes"]]


def test_a_name_selects_the_latest_ended_run_and_needs_confirmation(space, monkeypatch):
    earlier, latest, active = ended(space, "nightly"), ended(space, "nightly"), space.scope("nightly")
    monkeypatch.setattr("sys.stdin", io.StringIO("y\n"))
    assert space.run("purge", "nightly").status == 64
    assert remaining(space) == [earlier, latest, active]
    assert space.run("purge", "nightly", "--yes").out == "purged 1 run; freed 1 records, 519 bytes\n"
    assert remaining(space) == [earlier, active]


def test_all_ended_runs_are_purged_except_those_in_use(space):
    ended(space, "old")
    space.server.advance("2h")
    ended(space, "young")
    busy = space.scope("busy")
    space.claim(busy, "key", "ann")
    space.do("POST", f"/scopes/{busy}/cancel", {})
    assert json.loads(space.run("purge", "--older-than", "1h", "--yes", "--json").out)["purged"] == 1
    assert "; skipped 1 run in which a client still holds a lease" in space.run("purge", "--all", "--yes").out
    refused = space.run("purge", "busy", "--yes")
    assert refused.status == 70
    assert "Retry when the lease has expired" in refused.err
    assert remaining(space) == [busy]


def test_an_active_run_is_not_purged(space):
    run = space.scope("nightly")
    assert "it is active" in space.run("purge", "nightly", "--yes").err
    assert "it is active" in space.run("purge", run, "--yes").err
    assert space.run("purge", "--all", "--yes").out.startswith("no ended run to purge")


def test_old_results_are_purged_from_an_active_run_after_a_warning(space):
    run, queue = space.scope("service"), space.queue()
    space.do("POST", f"/tasks/{space.submit(run, queue, 'old')}/cancel", {})
    space.do("POST", f"/scopes/{space.child(run, 'req-1')}/complete", {})
    space.server.advance("3d")
    space.do("POST", f"/tasks/{space.submit(run, queue, 'young')}/cancel", {})
    asked = space.run("purge", "service", "--results-older-than", "2d")
    assert (asked.status, "will run again" in asked.err, len(remaining(space))) == (64, True, 2)
    assert "including 1 run; freed 2 records" in space.run("purge", "service", "--results-older-than", "2d", "-y").out
    assert [task["taskKey"] for task in space.do("GET", "/tasks")["tasks"]] == ["young"]
    assert remaining(space) == [run]
    assert "try a shorter age" in space.run("purge", "service", "--results-older-than", "2d", "-y").out


@pytest.mark.parametrize(
    "arguments",
    [
        (),
        ("--all", "--erase"),
        ("nightly", "--tag", "a=b"),
        ("--tag", "a=b", "--tag", "a=c"),
        ("nightly", "--all"),
        ("nightly", "--older-than", "1h"),
        ("--results-older-than", "1h"),
        ("nightly", "--all", "--results-older-than", "1h"),
    ],
)
def test_the_command_needs_either_a_run_or_a_selection(space, arguments):
    assert space.run("purge", *arguments, "--yes").status == 64


def tagged(space, parent, key, **tags):
    return space.do("POST", "/scopes", {"parentId": parent, "key": key, "tags": tags})["id"]


def test_runs_with_a_tag_are_shown_stopped_and_erased_after_confirmation(space):
    root = space.scope("service")
    first, second = (tagged(space, root, f"secret-{number}", customer="acme") for number in range(2))
    space.child(first, "secret-turn")
    other = tagged(space, root, "other", customer="globex")
    erase = ("purge", "--tag", "customer=acme", "--erase")
    assert "use `runstate stop --tag` first" in space.run(*erase, "--yes").err
    for command, summary in [
        (("stop", "--tag", "customer=acme"), "stopped 2 runs"),
        (erase, "purged 2 runs and erased 5 events"),
    ]:
        asked = space.run(*command)
        assert (asked.status, re.findall(r"scp_\w+", asked.err)) == (64, [first, second])
        assert summary in space.run(*command, "--yes").out
    assert remaining(space) == [root, other]
    assert "purged 0 runs and erased 0 events; check the spelling" in space.run(*erase, "--yes").out
    assert "secret" not in str(space.do("GET", "/events"))


def test_plain_purge_by_tags_keeps_active_runs_and_the_text_until_an_erasure_by_id(space):
    root = space.scope("service")
    old = tagged(space, root, "secret", customer="acme", plan="free")
    active = tagged(space, root, "new", customer="acme", plan="paid")
    space.run("stop", "--tag", "customer=acme", "--tag", "plan=free", "--yes")
    assert "kept: 1 run" in space.run("purge", "--tag", "customer=acme").err
    assert space.run("purge", "--tag", "customer=acme", "--yes").out.startswith("purged 1 run")
    assert (remaining(space), "secret" in str(space.do("GET", "/events"))) == ([root, active], True)
    assert space.run("purge", old, "--erase", "--yes").status == 0
    assert "secret" not in str(space.do("GET", "/events"))


@pytest.mark.parametrize("erases", [False, True])
def test_failed_undo_is_named_and_can_be_given_up(space, erases):
    run = space.scope("trip")
    queue = space.do("PUT", "/mailboxes/by-name/book", {"onFailure": "UNDO"})["id"]
    space.submit(run, queue, "seat")
    space.do("POST", f"/scopes/{run}/cancel", {})
    space.server.advance("1s")
    where = {
        "scopeId": space.do("PUT", "/runs/runstate.hooks", {})["id"],
        "mailboxId": space.do("PUT", "/mailboxes/by-name/book.on_failure", {})["id"],
    }
    hook = space.do("POST", "/tasks/admit", where | {"holder": "ann", "holderSession": "1"})
    space.do("POST", f"/messages/{hook['messageId']}/nack", {"token": hook["token"], "retry": False})
    assert "'book.on_failure' has failed to undo" in space.run("purge", run, "--yes").err
    if erases:
        assert "gave up a failed undo in queue 'book.on_failure'" in space.run("purge", run, "--erase", "--yes").out
    else:
        assert "its hook is given up" in space.run("cancel", hook["taskId"]).out
        assert space.run("purge", run, "--yes").out.startswith("purged 1 run")
