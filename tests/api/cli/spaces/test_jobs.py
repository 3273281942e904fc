"""Schedules, partitions, cancelled tasks and named groups survive an import that is interrupted after every write."""

import asyncio
from contextlib import suppress

import pytest
from msgspec import json

from runstate_api.cli.client.http import RetryingClient
from runstate_api.cli.client.settings import Connection
from runstate_api.cli.spaces.exporter import export
from runstate_api.cli.spaces.importer import Importer
from runstate_cluster.backup.create import back_up_machine
from tests.api.cli.spaces.promised import Promised
from tests.api.cli.spaces.test_exporter import HOLDER, Interrupted
from tests.api.support.server import OPERATOR_KEY, served

HOUR_MS = 3_600_000


@pytest.fixture
def move(tmp_path, monkeypatch):
    """Return a function that moves the space through a backup, and points `api` at the new one."""
    call, seen = RetryingClient.call, set()

    def interrupted(self, method, path, body=None, of=None):
        response = call(self, method, path, body, of)
        if method == "POST" and path.startswith(("/task", "/schedules", "/messages")):
            request = path, *(body.get(name) for name in ("scopeId", "taskKey", "taskId", "name"))
            if request not in seen:
                seen.add(request)
                raise Interrupted
        return response

    async def moved(api, after_ms=0):
        backup, file, old = tmp_path / "backup", tmp_path / "export", api.space
        backup.write_bytes(b"".join(back_up_machine(api.replica.machine, "n1")))
        export(old, str(file), str(backup), None)
        assert json.decode(file.read_bytes().splitlines()[0])["format"] == 3
        api.replica.advance(after_ms)
        while api.space == old:
            with suppress(Interrupted):
                api.space = await asyncio.to_thread(Importer(Connection((api.url,), OPERATOR_KEY), file).run)
        api.key = await api.make_key()
        before, after = (Promised(api.replica.machine, space) for space in (old, api.space))
        assert after.contents() == before.contents()
        return before, after

    monkeypatch.setattr(RetryingClient, "call", interrupted)
    return moved


async def post(api, path, body=None, **fields):
    reply = await api.call("POST", path, (body or {}) | fields)
    assert reply.status < 300, reply
    return reply


async def locate(api):
    run, queue = await api.call("PUT", "/runs/service", {}), await api.call("PUT", "/mailboxes/by-name/q", {})
    return {"scopeId": run["id"], "mailboxId": queue["id"]}


async def admit(api, where):
    return await post(api, "/tasks/admit", where | HOLDER, includeDescendants=True)


async def end(api, taken, action="complete", **fields):
    if action == "complete":
        fields["result"] = {"payload": taken["taskKey"]}
    await post(api, f"/messages/{taken['messageId']}/{action}", token=taken["token"], **fields)


async def tasks(api):
    return {task["taskKey"]: task for task in (await api.call("GET", "/tasks"))["tasks"]}


@served
async def test_a_postponed_job_still_holds_back_its_partition(api, move):
    where = await locate(api)
    for key, delay_ms in (("fourth", HOUR_MS + 1), ("third", HOUR_MS), ("first", 0), ("second", 0)):
        await post(api, "/tasks", where, taskKey=key, partition="acme", perPartition=1, delayMs=delay_ms)
    await end(api, await admit(api, where), "postpone", delayMs=9 * HOUR_MS)
    await move(api)
    where = await locate(api)
    api.replica.advance(2 * HOUR_MS)
    assert (await admit(api, where)).status == 204
    await post(api, f"/tasks/{(await tasks(api))['first']['id']}/wake")
    for key in ("first", "second", "third", "fourth"):
        taken = await admit(api, where)
        assert (taken["taskKey"], (await admit(api, where)).status) == (key, 204)
        await end(api, taken)


@served
async def test_schedules_keep_their_inputs_times_and_unfinished_jobs(api, move):
    where = await locate(api)
    gone, _ = [await post(api, "/permits", name=name, units=1) for name in ("gone", "gpus")]
    needs = {"pools": [{"name": "gone"}, {"name": "gpus"}]}
    await post(api, "/schedules", where, name="waits", everySeconds=60, input=None, partition="p", perPartition=1)
    await post(api, "/schedules", where, name="will skip", everySeconds=100, ttlMs=0, useRun=True, label="sync")
    await post(api, "/schedules", where, name="due during the move", everySeconds=600, input=2**64 + 1)
    await post(api, "/schedules", where, name="rare", cron="0 2 29 2 *", timeZone="Europe/Berlin", requirements=needs)
    await post(api, "/schedules", where, name="ended", everySeconds=1)
    await post(api, "/schedules/cancel", where, name="ended")
    await post(api, "/timers", scopeId=where["scopeId"], afterSeconds=86_400)
    assert (await api.call("DELETE", f"/permits/{gone['id']}")).status < 300
    for _ in range(2):
        api.replica.advance(60_000)
    before, after = await move(api, after_ms=600_000)
    assert after.schedule_times() == before.schedule_times()
    schedules = (await api.call("GET", "/schedules"))["schedules"]
    assert [one.get("waitsForTask") for one in schedules] == [True, True, None, None]
    assert len(await tasks(api)) == 3


@served
async def test_a_cancelled_task_can_be_retried_only_with_its_input(api, move):
    where = await locate(api)
    for key in ("kept", "discarded"):
        task = await post(api, "/tasks", where, taskKey=key, input=[7])
        await post(api, f"/tasks/{task['taskId']}/cancel", discardInput=key == "discarded")
    await move(api)
    found = await tasks(api)
    assert (await api.call("POST", f"/tasks/{found['discarded']['id']}/retry", {})).status == 409
    await post(api, f"/tasks/{found['kept']['id']}/retry")
    assert (await admit(api, await locate(api)))["payload"] == [7]


async def gather(api, keys, **condition):
    """Create or rejoin the group with these members. Return it, and whether anything was new."""
    where = await locate(api)
    body = {"parentScopeId": where["scopeId"], "mailboxId": where["mailboxId"], "condition": "ALL_TERMINAL"}
    group = await post(api, "/task-groups", body | condition, name=keys, fingerprint=keys, expectedMembers=len(keys))
    members = [{"taskKey": key, "input": key} for key in keys]
    sent = await post(api, f"/task-groups/{group['groupId']}/tasks/submit-many", tasks=members)
    return group, any(one["created"] for one in (group, *sent["tasks"]))


@served
async def test_a_decided_group_keeps_its_results_in_order_and_cancels_the_rest(api, move):
    where, need = await locate(api), {"condition": "N_ACCEPTED", "threshold": 1}
    group, _ = await gather(api, "abcd", **need)
    _, second, third = [await admit(api, where) for _ in range(3)]
    for taken, verdict in ((third, "reject"), (second, "accept")):
        api.replica.advance(5)
        await end(api, taken)
        await post(api, f"/task-groups/{group['groupId']}/tasks/{taken['taskId']}/{verdict}")
    await move(api)
    group, created = await gather(api, "abcd", **need)
    assert (group["state"], created) == ("FINALIZED", False)
    outcomes = [task.get("outcome") or task["outcomeReason"] for task in (await tasks(api)).values()]
    assert outcomes == ["c", "b", "group_finalized", "group_finalized"]


@served
async def test_an_unfinished_group_continues_and_its_failures_lead_to_their_retries(api, move):
    where = await locate(api)
    await gather(api, "abc")
    first, second, _ = [await admit(api, where) for _ in range(3)]
    for taken in (first, second):
        await end(api, taken, "nack", retry=False)
        await post(api, f"/tasks/{taken['taskId']}/retry")
    await end(api, await admit(api, where))
    await move(api)
    where = await locate(api)
    for key, state in (("c", "SEALED"), ("b", "FINALIZED")):
        group, created = await gather(api, "abc")
        taken = await admit(api, where)
        assert (group["state"], created, taken["payload"]) == (state, False, key)
        await end(api, taken)
    assert (await admit(api, where)).status == 204
