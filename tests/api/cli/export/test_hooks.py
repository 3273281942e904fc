"""A move keeps a queue's failure hook, what that hook has undone, and the input of a kept history."""

import pytest

from runstate_api.cli.core.errors import CommandError
from tests.api.cli.export.test_jobs import HOUR_MS, admit, end, locate, post, tasks
from tests.api.cli.export.test_jobs import move as move
from tests.api.support.server import served


async def start_step(api, where, **options):
    await post(api, "/tasks", where, taskKey="trip", input={"to": "Lisbon"})
    taken = await admit(api, where)
    step = {"number": 1, "kind": "step", "body": "seat"}
    await post(api, f"/messages/{taken['messageId']}/steps", token=taken["token"], format=1, records=[step], **options)
    return taken


@served
async def test_export_waits_for_an_undo_after_which_the_moved_job_starts_over(api, move):
    where = await locate(api)
    queue = await api.call("PATCH", f"/mailboxes/{where['mailboxId']}", {"onFailure": "UNDO"})
    await end(api, await start_step(api, where), "nack", retry=False)
    with pytest.raises(CommandError, match=r"unfinished failure hooks: q\.on_failure"):
        await move(api)

    run = await api.call("PUT", "/runs/runstate.hooks", {})
    hook_queue = await api.call("PUT", "/mailboxes/by-name/q.on_failure", {})
    api.replica.advance(1)
    await end(api, await admit(api, {"scopeId": run["id"], "mailboxId": hook_queue["id"]}))
    await move(api)
    moved_queue = await api.call("PUT", "/mailboxes/by-name/q", {})
    assert moved_queue["onFailure"] == queue["onFailure"]
    failed = (await tasks(api))["trip"]
    assert "hook" not in failed
    retried = await post(api, f"/tasks/{failed['id']}/retry")
    assert (await api.call("GET", f"/tasks/{retried['taskId']}/steps"))["recordCount"] == 0


@served
async def test_kept_history_keeps_its_input(api, move):
    await end(api, await start_step(api, await locate(api), keepMs=HOUR_MS))
    await move(api)
    api.key = await api.make_key("read", "content")
    history = await api.call("GET", f"/tasks/{(await tasks(api))['trip']['id']}/steps?bodies=true")
    assert history["input"] == {"to": "Lisbon"}


@served
async def test_hook_of_a_moved_fork_gets_only_the_steps_that_the_fork_has_run(api, move):
    where = await locate(api)
    taken = await start_step(api, where)
    records = [{"number": 2, "kind": "outcome", "ends": 1, "body": ""}, {"number": 3, "kind": "step", "body": "bed"}]
    await end(api, taken, "steps", format=1, records=records)
    await end(api, taken, "nack", retry=False)
    await api.call("PATCH", f"/mailboxes/{where['mailboxId']}", {"onFailure": "UNDO"})
    api.key = await api.make_key("work", "read", "content")
    await post(api, f"/tasks/{taken['taskId']}/fork", fromStep=3)
    await move(api)

    fork = await admit(api, await locate(api) | {"historyFormat": 6})
    await end(api, fork, "steps", format=6, records=records[1:])
    await end(api, fork, "nack", retry=False)
    run = await api.call("PUT", "/runs/runstate.hooks", {})
    hook_queue = await api.call("PUT", "/mailboxes/by-name/q.on_failure", {})
    api.replica.advance(1)
    hook = await admit(api, {"scopeId": run["id"], "mailboxId": hook_queue["id"]})
    history = await api.call("GET", f"/tasks/{fork['taskId']}/steps?token={hook['token']}")
    assert [each["number"] for each in history["records"] if each["kind"] == "step"] == [3]


@pytest.mark.parametrize("is_retried", [False, True])
@served
async def test_moved_jobs_keep_their_build_and_name_an_original_that_has_moved_too(api, move, is_retried):
    where = await locate(api)
    await post(api, "/tasks", where, taskKey="trip", input={"to": "Lisbon"})
    taken = await admit(api, where | {"build": "v1"})
    await end(api, taken, "nack", retry=False)
    api.key = await api.make_key("work", "read", "content")
    key = (await post(api, f"/tasks/{taken['taskId']}/fork", fromStep=1))["taskKey"]
    await end(api, await admit(api, where | {"build": "v2"}))
    if is_retried:  # a move leaves earlier generations behind
        await post(api, f"/tasks/{taken['taskId']}/retry")
    await move(api)
    moved = await tasks(api)
    expected = (None, None) if is_retried else ("v1", moved["trip"]["id"])
    assert (moved["trip"].get("build"), moved[key].get("forkOf")) == expected
    assert moved[key]["build"] == "v2"


@served
async def test_move_keeps_a_received_failure_out_of_a_bulk_retry(api, move):
    taken = await start_step(api, await locate(api))
    await end(api, taken, "nack", retry=False)
    await post(api, f"/tasks/{taken['taskId']}/receive-failure")
    await move(api)
    assert (await post(api, "/failed-tasks/retry"))["leftOut"] == 1


@served
async def test_move_keeps_the_owner_of_a_once_result_and_of_each_named_group(api, move):
    async def join_groups(where):
        group = {"parentScopeId": where["scopeId"], "mailboxId": where["mailboxId"], "condition": "ALL_TERMINAL"}
        owners = [{"ownerKey": key, "ownerId": f"tsk_{key}", "fingerprint": key} for key in ("acme", "globex")]
        joined = [await post(api, "/task-groups", group | owner, name="seats", ownerOnly=True) for owner in owners]
        return [each["created"] for each in joined]

    where = await locate(api)
    taken = await post(api, "/tasks", where, taskKey="trip", input={"to": "Lisbon"})
    key = {"scopeId": where["scopeId"], "key": "seat"}
    held = await post(
        api, "/once/acquire", key, holder="a", holderSession="s", ownerKey="trip", ownerId=taken["taskId"]
    )
    await post(api, "/once/complete", key, token=held["token"])
    assert await join_groups(where) == [True, True]
    await move(api)
    where = await locate(api)
    assert await join_groups(where) == [False, False]
    await api.call("PATCH", f"/mailboxes/{where['mailboxId']}", {"onFailure": "UNDO"})
    await end(api, await admit(api, where), "nack", retry=False)
    run = await api.call("PUT", "/runs/runstate.hooks", {})
    hook_queue = await api.call("PUT", "/mailboxes/by-name/q.on_failure", {})
    api.replica.advance(1)
    await end(api, await admit(api, {"scopeId": run["id"], "mailboxId": hook_queue["id"]}))
    api.replica.advance(1)
    assert (await api.call("GET", f"/once?scopeId={where['scopeId']}&key=seat"))["state"] == "OPEN"
