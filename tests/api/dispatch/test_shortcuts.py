"""A known `once` result is served without a log entry, and is exactly what the log would have returned."""

import pytest

from tests.api.support.server import Api, served

HOUR_MS = 3_600_000
RESULT = {"summary": "done", "id": 2**63 - 1}


async def finished_key(api, **more):
    """Complete a key, and return the body of a request that acquires it."""
    target = {"scopeId": await api.run(), "key": "report"}
    request = {**target, "holder": "worker", "holderSession": "session", **more}
    acquired = await api.call("POST", "/once/acquire", request, idempotency_key="first")
    await api.call("POST", "/once/complete", {**target, "token": acquired["token"], "result": RESULT})
    return request


def item(path, body):
    return {"method": "POST", "path": path, "body": body}


@pytest.mark.parametrize(("fingerprint", "state"), [("f", "DONE"), (None, "DONE"), ("g", "MISMATCH")])
@served
async def test_finished_key_writes_no_entry(api: Api, fingerprint, state):
    request = await finished_key(api, fingerprint="f")
    entries = len(api.replica.entries)
    reply = await api.call("POST", "/once/acquire", {**request, "fingerprint": fingerprint}, idempotency_key="second")
    assert (reply["state"], reply.body.get("result")) == (state, RESULT if state == "DONE" else None)
    assert len(api.replica.entries) == entries


@served
async def test_open_key_waits_for_no_read_index(api: Api):
    request = {"scopeId": await api.run(), "key": "report", "holder": "worker", "holderSession": "session"}
    api.replica.read = None
    assert (await api.call("POST", "/once/acquire", request))["state"] == "ACQUIRED"


@served
async def test_result_forgotten_during_the_read_index_is_not_returned(api: Api):
    request = await finished_key(api)
    read = api.replica.read

    async def catch_up(deadline):
        api.replica.read = read
        await api.call("POST", "/once/forget", {"scopeId": request["scopeId"], "key": "report"})
        return await read(deadline)

    api.replica.read = catch_up
    assert (await api.call("POST", "/once/acquire", request))["state"] == "ACQUIRED"


@served
async def test_retry_of_the_first_acquire_is_still_replayed(api: Api):
    reply = await api.call("POST", "/once/acquire", await finished_key(api), idempotency_key="first")
    assert (reply["state"], reply.headers["Idempotency-Replayed"]) == ("ACQUIRED", "true")


@served
async def test_known_result_needs_the_work_permission_and_its_own_space(api: Api):
    request = await finished_key(api)
    assert (await api.call("POST", "/once/acquire", request, key=await api.make_key("read"))).code == "FORBIDDEN"
    other = await api.make_space()
    key = await api.make_key(space=other)
    assert (await api.request("POST", f"/v1/spaces/{other}/once/acquire", request, key=key)).code == "NOT_FOUND"


@served
async def test_ended_run_returns_no_known_result(api: Api):
    request = await finished_key(api)
    await api.call("POST", f"/scopes/{request['scopeId']}/cancel")
    assert (await api.call("POST", "/once/acquire", request)).code == "SCOPE_CANCELLED"


@served
async def test_use_extends_retention_once_an_hour_on_an_idle_cluster(api: Api):
    request = await finished_key(api)
    api.replica.clocks.wall_ms += HOUR_MS
    api.replica.machine.read_wall_ms = lambda: api.replica.clocks.wall_ms
    entries = len(api.replica.entries)
    for _ in range(3):
        assert (await api.call("POST", "/once/acquire", request))["result"] == RESULT
    assert len(api.replica.entries) == entries + 1


@served
async def test_batch_of_known_results_writes_no_entry(api: Api):
    request = await finished_key(api)
    entries = len(api.replica.entries)
    reply = await api.call("POST", "/batch", {"operations": [item("/once/acquire", request)] * 3})
    assert [result["body"]["result"] for result in reply["results"]] == [RESULT] * 3
    assert len(api.replica.entries) == entries


@served
async def test_batch_with_other_writes_keeps_its_order(api: Api):
    request = await finished_key(api)
    acquire, forget = (
        item("/once/acquire", request),
        item("/once/forget", {"scopeId": request["scopeId"], "key": "report"}),
    )
    reply = await api.call("POST", "/batch", {"operations": [acquire, forget, acquire]})
    assert [result["body"]["state"] for result in reply["results"]] == ["DONE", "FORGOTTEN", "ACQUIRED"]
