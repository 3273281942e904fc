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


@pytest.mark.parametrize(("step", "inherited"), [(1, None), (2, 1)])
@served
async def test_moved_fork_still_knows_which_records_are_copies(api, move, step, inherited):
    taken = await start_step(api, await locate(api))
    outcome = {"number": 2, "kind": "outcome", "ends": 1, "body": ""}
    await post(api, f"/messages/{taken['messageId']}/steps", token=taken["token"], format=1, records=[outcome])
    await end(api, taken, "nack", retry=False)
    api.key = await api.make_key("work", "read", "content")
    key = (await post(api, f"/tasks/{taken['taskId']}/fork", fromStep=step))["taskKey"]
    await move(api)
    history = await api.call("GET", f"/tasks/{(await tasks(api))[key]['id']}/steps")
    assert history.body.get("inherited") == inherited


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
