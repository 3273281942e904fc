"""Schedules, partitions, cancelled tasks, named groups and retries survive an import interrupted after every write."""

import asyncio
from contextlib import suppress

import pytest
from msgspec import json

from runstate_api.cli.client.http import RetryingClient
from runstate_api.cli.client.settings import Connection
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.export.exporter import export
from runstate_api.cli.export.importer import Importer
from runstate_cluster.backup.create import back_up_machine
from runstate_statemachine.primitives.groups import cancellation
from runstate_statemachine.primitives.tasks import options, retries
from runstate_statemachine.primitives.tasks.submission import JSON_NAMES
from tests.api.cli.export.promised import Promised
from tests.api.cli.export.test_exporter import HOLDER, Interrupted
from tests.api.support.server import OPERATOR_KEY, served
from tests.statemachine.support.failures import EVERY_OPTION, TRACE

HOUR_MS = 3_600_000


@pytest.fixture
def move(tmp_path, monkeypatch):
    """Return a function that moves the space through a backup, and points `api` at the new one."""
    call, seen = RetryingClient.call, set()

    def interrupted(self, method, path, body=None, of=None):
        response = call(self, method, path, body, of)
        if method == "POST" and path.startswith(("/task", "/schedules", "/messages")):
            request = path, *(body.get(name) for name in ("scopeId", "taskKey", "taskId", "name", "lastRecord"))
            if request not in seen:
                seen.add(request)
                raise Interrupted
        return response

    async def moved(api, after_ms=0):
        backup, file, old = tmp_path / "backup", tmp_path / "export", api.space
        backup.write_bytes(b"".join(back_up_machine(api.replica.machine, "n1")))
        export(old, str(file), str(backup), None)
        assert json.decode(file.read_bytes().splitlines()[0])["format"] == 9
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
async def test_jobs_and_schedules_keep_every_option(api, move):
    where, sent = await locate(api), {JSON_NAMES[name]: value for name, value in EVERY_OPTION.items()}
    sent["ttlMs"] = HOUR_MS
    await post(api, "/tasks", where | sent, taskKey="failed", input=1)
    await end(api, await admit(api, where), "nack", retry=False)
    await post(api, "/tasks", where | sent, taskKey="waiting", input=2)
    scheduled = {name: value for name, value in sent.items() if name not in {*TRACE, "unstreamed", "inputHash"}}
    await post(api, "/schedules", where | scheduled, name="hourly", everySeconds=3600)
    _, after = await move(api)
    moved = {one.key: options.given(one) for one in after.messages("FAILED", "READY")}
    ttl_left_ms = pytest.approx(HOUR_MS, abs=60_000)  # it counts from the end of a task
    assert moved == {"failed": EVERY_OPTION | {"ttl_ms": ttl_left_ms}, "waiting": EVERY_OPTION | {"ttl_ms": HOUR_MS}}


@served
async def test_a_job_keeps_its_cost_with_and_without_a_history(api, move):
    where = await locate(api)
    for key in ("plain", "durable"):
        await post(api, "/tasks", where, taskKey=key)
        taken = await admit(api, where)
        if key == "durable":
            records = [{"number": 1, "kind": "model", "body": "", "cost": "0.0004"}]
            await end(api, taken, "steps", format=1, records=records)
        await post(api, f"/tasks/{taken['taskId']}/cost", cost="0.1604", estimatedCost="0.16")
        await end(api, taken)
    await move(api)
    costs = [await api.call("GET", f"/tasks/{task['id']}/cost") for task in (await tasks(api)).values()]
    assert [(each["cost"], each["estimatedCost"]) for each in costs] == [("0.1604", "0.16")] * 2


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
async def test_a_stored_cron_step_beyond_its_field_survives(api, move):
    where = await locate(api)
    schedule = where | {"name": "sync", "cron": "*/90 * * * *"}
    await post(api, "/schedules", schedule, imported=True)
    await post(api, "/timers", scopeId=where["scopeId"], cron="*/90 * * * *", imported=True)
    await move(api)
    assert (await post(api, "/schedules", schedule | await locate(api))).status == 200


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


async def gather(api, keys, options=None, **condition):
    """Create or rejoin the group with these members. Return it, and whether anything was new."""
    where = await locate(api)
    body = {"parentScopeId": where["scopeId"], "mailboxId": where["mailboxId"], "condition": "ALL_TERMINAL"}
    group = await post(api, "/task-groups", body | condition, name=keys, fingerprint=keys, expectedMembers=len(keys))
    jobs = [{"taskKey": key, "input": key, **(options or {})} for key in keys]
    sent = await post(api, f"/task-groups/{group['groupId']}/tasks/submit-many", tasks=jobs)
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
async def test_a_decided_group_keeps_a_member_that_was_cancelled_before_its_decision(api, move):
    need = {"condition": "N_ACCEPTED", "threshold": 1}
    group, _ = await gather(api, "ab", **need)
    taken = await admit(api, await locate(api))
    await post(api, f"/tasks/{(await tasks(api))['b']['id']}/cancel", byGroup=True)
    await end(api, taken)
    await post(api, f"/task-groups/{group['groupId']}/tasks/{taken['taskId']}/accept")
    await move(api)
    group, created = await gather(api, "ab", **need)
    assert (group["state"], created) == ("FINALIZED", False)
    assert states(await tasks(api)) == {"a": "a", "b": "group_finalized"}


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


async def members(api, group):
    """Return the latest generation of each member, by key."""
    found = {}
    for task in (await api.call("GET", f"/tasks?scopeId={group['scopeId']}"))["tasks"]:
        latest = task
        while "retriedAs" in latest:
            latest = (await api.call("GET", f"/tasks/{latest['retriedAs']}")).body
        found[task["taskKey"]] = latest
    return found


def states(found):
    return {key: task.get("outcome") or task.get("outcomeReason") or task["state"] for key, task in found.items()}


@served
async def test_a_retry_that_has_resent_some_members_continues(api, move):
    where, keys = await locate(api), "abcdefg"
    requests = {"scopeId": where["scopeId"], "mailboxId": (await post(api, "/mailboxes", name="requests"))["id"]}
    request = await post(api, "/tasks", requests, taskKey="request")
    first = await admit(api, requests)
    need = {"condition": "N_ACCEPTED", "threshold": 7, "ownerKey": "request", "ownerId": first["originId"]}
    await post(api, "/permits", name="gpus", units=9)
    group, _ = await gather(api, keys, {"requirements": {"pools": [{"name": "gpus"}]}}, **need)
    done, failing, also_failing = [await admit(api, where) for _ in range(3)]
    await end(api, done)
    await end(api, failing, "nack", retry=False, error="bug")
    await end(api, also_failing, "nack", retry=False, error="bug")  # too late, so it is cancelled
    await end(api, first, "nack", retry=False)
    api.replica.advance(5)
    await post(api, f"/tasks/{request['taskId']}/retry")
    retried_at, old = (await admit(api, requests))["retriedAt"], await members(api, group)
    await post(api, "/tasks", where, taskKey="f", input="another caller's", delayMs=HOUR_MS)
    for key in "cdef":
        await post(api, f"/tasks/{old[key]['id']}/reopen", input=key, retriedAt=retried_at)
    done, capped, unneeded = [await admit(api, where) for _ in range(3)]
    cause = {"code": "INSUFFICIENT_BUDGET", "budget": "llm", "key": "acme", "exhausted": True}
    await end(api, done)
    await end(api, capped, "nack", retry=False, error="cap", cause=cause)
    await post(api, f"/tasks/{unneeded['taskId']}/cancel", byGroup=True)

    await move(api, after_ms=HOUR_MS // 2)

    where = await locate(api)
    requests = where | {"mailboxId": (await api.call("PUT", "/mailboxes/by-name/requests", {}))["id"]}
    second = await admit(api, requests)
    group, created = await gather(api, keys, **need | {"ownerId": second["originId"]})
    found = await members(api, group)
    assert (created, found["d"]["cause"]) == (False, cause)
    assert states(found) == {
        "a": "a",
        "b": "handler_error: bug",
        "c": "c",
        "d": "handler_error: cap",
        "e": "group_finalized",
        "f": "PENDING",
        "g": "group_finalized",
    }
    for key in "bdeg":
        await post(api, f"/tasks/{found[key]['id']}/reopen", input=key, retriedAt=second["retriedAt"])
    for key in "fbdeg":
        taken = await admit(api, where)
        assert (taken["payload"], taken["retriedAt"], len(taken["grants"])) == (key, second["retriedAt"], 1)
        await end(api, taken)
    assert (await admit(api, where)).status == 204


@served
async def test_members_that_a_caller_cancelled_for_an_undecided_group_can_be_reopened(api, move):
    where = await locate(api)
    group, _ = await gather(api, "abcd")
    await admit(api, where)
    for key, task in (await members(api, group)).items():
        if key != "d":
            await post(api, f"/tasks/{task['id']}/cancel", byGroup=key != "c")
    await move(api)
    group, _ = await gather(api, "abcd")
    found = await members(api, group)
    reopened = [await api.call("POST", f"/tasks/{found[key]['id']}/reopen", {"input": key}) for key in "abc"]
    assert ([reply.status for reply in reopened], found["d"]["state"]) == ([201, 201, 409], "PENDING")


@pytest.mark.parametrize("first_is_purged", [False, True])
@served
async def test_each_job_with_one_key_keeps_its_own_group(api, move, first_is_purged):
    async def own_group(origin_id, **fields):
        return await gather(api, "a", ownerKey="request", ownerId=origin_id, **fields)

    async def run_group(origin_id, **fields):
        await own_group(origin_id, **fields)
        taken = await admit(api, where)
        await post(api, f"/messages/{taken['messageId']}/complete", token=taken["token"], result={"payload": origin_id})

    where = await locate(api)
    second = (await post(api, "/tasks", where, taskKey="request", delayMs=9 * HOUR_MS))["taskId"]
    await run_group("tsk_first", ttlMs=0 if first_is_purged else None)
    await run_group(second)
    api.replica.advance(HOUR_MS)
    await run_group("tsk_third")
    await move(api)
    assert (await tasks(api))["request"]["originId"] == second
    for owner in ["tsk_first", second, "tsk_third"][first_is_purged:]:
        group, created = await own_group(owner)
        assert (states(await members(api, group)), created) == ({"a": owner}, False)
    public, _ = await gather(api, "a")
    assert states(await members(api, public)) == {"a": "tsk_third" if first_is_purged else "tsk_first"}
    assert (await own_group("tsk_new"))[1]


async def record_steps(api, taken):
    """Give a running task a received, a pending and a discarded message, and more records than fit into a line."""
    task, delivery = f"/tasks/{taken['taskId']}", f"/messages/{taken['messageId']}/steps"
    for key in "abc":
        await post(api, f"{task}/send", topic="chat", key=key, data={"id": 2**64 + 1})
    records = [
        {"kind": "wait", "name": "chat", "until": "2030-01-01T00:00:00Z"},
        {"kind": "outcome", "ends": 1, "receives": 1},
        {"kind": "wait", "name": "chat"},
        {"kind": "outcome", "ends": 3, "receives": 2},
        *[{"kind": "model", "name": "gpt-4o", "cost": "0.0004", "inputTokens": 9, "body": '"' * 60_000}] * 10,
        {"kind": "step", "name": "refund"},
        {"kind": "outcome", "ends": 15, "failed": True},
    ]
    for number, record in enumerate(records, 1):
        api.replica.advance(5)
        await post(api, delivery, token=taken["token"], format=1, records=[{"number": number, "body": "b"} | record])
    await post(api, delivery, token=taken["token"], format=1, discard=[4])


async def history(api, task_id):
    admin, after, rows = await api.make_key("admin"), "", []
    while True:
        page = await api.call("GET", f"/tasks/{task_id}/steps?bodies=true{after}", key=admin)
        rows += page["records"] + page["messages"]
        if not page["more"]:
            return [page.body.get(name) for name in ("historyId", "lastRecord", "bytes", "format", "keptUntil")], rows
        after = f"&afterRecord={page['nextRecord']}&afterMessage={page['nextMessage']}"


@served
async def test_histories_keep_their_ids_numbers_and_messages(api, move):
    where = await locate(api)
    for key, action, fields in (
        ("succeeded", "complete", {}),
        ("failed", "nack", {"retry": False}),
        ("waiting", "postpone", {"delayMs": HOUR_MS}),
        ("rewound", "nack", {"retry": False}),
    ):
        await post(api, "/tasks", where, taskKey=key)
        await record_steps(api, taken := await admit(api, where))
        await end(api, taken, action, **fields)
        if key == "waiting":  # its messages have woken it
            taken = await post(api, "/tasks/admit", where | HOLDER, historyFormat=1)
            await end(api, taken, action, **fields)
    await post(api, f"/tasks/{taken['taskId']}/retry", fromStep=16)
    before = {key: await history(api, task["id"]) for key, task in (await tasks(api)).items()}
    await move(api)

    found, where = await tasks(api), await locate(api)
    assert {key: await history(api, task["id"]) for key, task in found.items()} == before
    assert (await admit(api, where)).status == 204
    sent = [await post(api, f"/tasks/{found['waiting']['id']}/send", topic="chat", key=key, data=1) for key in "cd"]
    assert [(one["number"], one["duplicate"]) for one in sent] == [(3, True), (4, False)]


@served
async def test_kept_content_moves_with_its_deadline(api, move):
    where = await locate(api)
    await post(api, "/tasks", where, taskKey="kept")
    await record_steps(api, taken := await admit(api, where))
    await post(api, f"/messages/{taken['messageId']}/steps", token=taken["token"], format=1, keepMs=HOUR_MS)
    await end(api, taken)
    before = await history(api, taken["taskId"])
    assert before[1][0]["body"] == "b"
    await move(api)
    assert await history(api, (await tasks(api))["kept"]["id"]) == before


@pytest.mark.parametrize("wait", [{"name": "cancel"}, {"name": "approval, cancel", "topics": ["approval", "cancel"]}])
@served
async def test_a_waiting_job_is_woken_only_by_a_message_on_its_topics(api, move, wait):
    where = await locate(api)
    await post(api, "/tasks", where, taskKey="booking")
    taken = await admit(api, where)
    await end(api, taken, "steps", format=1, records=[{"number": 1, "kind": "wait", "body": "b"} | wait])
    await end(api, taken, "postpone", delayMs=HOUR_MS)
    before = await history(api, taken["taskId"])
    await move(api)

    task, worker = (await tasks(api))["booking"]["id"], await locate(api) | HOLDER
    assert await history(api, task) == before
    for topic, status in (("chat", 204), ("approval, cancel", 204), ("cancel", 200)):
        await post(api, f"/tasks/{task}/send", topic=topic, data=True)
        assert (await post(api, "/tasks/admit", worker, historyFormat=1)).status == status, topic


@served
async def test_a_resent_member_keeps_the_history_that_it_inherited(api, move):
    where = await locate(api)
    group, _ = await gather(api, "ab")
    await record_steps(api, taken := await admit(api, where))
    await end(api, taken, "nack", retry=False)
    await post(api, f"/tasks/{taken['taskId']}/reopen", input="a", retriedAt="2999-01-01T00:00:00Z")
    before = await history(api, taken["taskId"])
    await move(api)
    group, _ = await gather(api, "ab")
    assert await history(api, (await members(api, group))["a"]["id"]) == before


@served
async def test_a_member_that_was_cancelled_with_its_lead_keeps_messages_from_before_and_after_the_move(api, move):
    async def send_to_member():
        group, _ = await gather(api, "a", ownerKey="lead", ownerId=lead, cancelWithOwner=True)
        api.replica.advance(1_000)
        member = (await members(api, group))["a"]
        assert member["state"] == "CANCELLED"
        return await post(api, f"/tasks/{member['id']}/send", topic="sign-off", data=True)

    where = await locate(api)
    lead = (await post(api, "/tasks", where, taskKey="lead", input=1))["taskId"]
    taken = await admit(api, where)
    await record_steps(api, taken)
    await gather(api, "a", ownerKey="lead", ownerId=lead, cancelWithOwner=True)
    await end(api, taken, "postpone", delayMs=HOUR_MS)
    await post(api, f"/tasks/{lead}/cancel")
    await send_to_member()
    await move(api)
    assert (await send_to_member())["number"] == 2


@served
@pytest.mark.parametrize("is_retried_first", [False, True])
async def test_a_retry_from_a_step_ends_its_members_before_and_after_the_move(api, move, is_retried_first):
    where = await locate(api)
    lead = (await post(api, "/tasks", where, taskKey="lead", input=1))["taskId"]
    owner = {"ownerKey": "lead", "ownerId": lead}
    taken = await admit(api, where)
    await record_steps(api, taken)
    await gather(api, "a", **owner, ownerStep=1, cancelWithStep=True)
    await end(api, taken, "nack", retry=False)
    if is_retried_first:
        await post(api, f"/tasks/{lead}/retry", fromStep=1)
        api.replica.advance(1_000)
    await move(api)
    if not is_retried_first:
        (failed,) = (await api.call("GET", "/failed-tasks"))["tasks"]
        await post(api, f"/tasks/{failed['id']}/retry", fromStep=1)
        api.replica.advance(1_000)
    group, _ = await gather(api, "a", **owner)
    member = (await members(api, group))["a"]
    refusal = await api.call("POST", f"/tasks/{member['id']}/send", {"topic": "sign-off", "data": True})
    assert (member["state"], refusal.code) == ("CANCELLED", "CONFLICT")


@served
async def test_an_export_refuses_a_retry_from_a_step_that_has_members_left_to_cancel(api, move, monkeypatch):
    monkeypatch.setattr(cancellation, "STEP_MOVES", 0)
    where = await locate(api)
    lead = (await post(api, "/tasks", where, taskKey="lead", input=1))["taskId"]
    await record_steps(api, taken := await admit(api, where))
    await gather(api, "a", ownerKey="lead", ownerId=lead, ownerStep=1, cancelWithStep=True)
    await end(api, taken, "nack", retry=False)
    await post(api, f"/tasks/{lead}/retry", fromStep=1)
    with pytest.raises(CommandError, match=f"the retry of job {lead} from a step was still cancelling"):
        await move(api)


async def retry_beside_a_holder(api, **group_options):
    """Retry a member with a history after a job with its key has succeeded. Return the retry's response."""
    where = await locate(api)
    body = {"parentScopeId": where["scopeId"], "mailboxId": where["mailboxId"], "condition": "ALL_TERMINAL"}
    group = await post(api, "/task-groups", body | group_options, expectedMembers=1)
    await post(api, f"/task-groups/{group['groupId']}/tasks/submit-many", tasks=[{"taskKey": "a", "input": "a"}])
    member = await admit(api, where)
    await end(api, member, "nack", retry=False)
    await post(api, f"/tasks/{member['taskId']}/send", topic="approval", data=True)
    await post(api, "/tasks", where, taskKey="a", input="a")
    await end(api, await admit(api, where))
    return await post(api, f"/tasks/{member['taskId']}/retry")


@served
async def test_export_names_a_durable_job_that_it_cannot_move(api, move):
    resent = (await retry_beside_a_holder(api))["taskId"]
    with pytest.raises(CommandError, match=f"cannot be moved, .*: {resent}. Retry"):
        await move(api)
    await end(api, await admit(api, await locate(api)))
    await move(api)


@served
async def test_import_does_not_resume_a_history_that_level_4_left_behind(api, move, monkeypatch):
    with monkeypatch.context() as at_level_4:
        at_level_4.setattr(retries, "_has_history", lambda view, task: False)
        assert not (await retry_beside_a_holder(api, name="a", fingerprint="a"))["created"]
    await move(api)
    assert (await admit(api, await locate(api))).status == 204
