"""The read path and long polls."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from chaos.harness.waiting import HANG_SECONDS
from tests.api.dispatch.test_operations import eventually
from tests.api.support.server import Api, Reply, served

ONCE = {"key": "w", "holder": "h", "holderSession": "s"}


def poll(api: Api, run: str, wait_ms: int = 25_000) -> asyncio.Task[Reply]:
    return asyncio.create_task(api.call("GET", f"/once?scopeId={run}&key=w&waitMs={wait_ms}"))


async def held(api: Api) -> tuple[str, str]:
    """Return a run and the token of a once key that is in progress."""
    run = await api.run()
    return run, (await api.call("POST", "/once/acquire", {**ONCE, "scopeId": run}))["token"]


@served
async def test_read_uses_a_read_index_and_writes_no_entry(api: Api) -> None:
    run = await api.run()
    index, reads = api.replica.machine.index, api.replica.reads
    reply = await api.call("GET", f"/scopes/{run}")
    assert reply.headers["X-Raft-Index"] == f"{index}/0"
    assert (api.replica.machine.index, api.replica.reads) == (index, reads + 1)


@served
async def test_a_read_by_post_takes_a_body_and_makes_no_entry(api: Api) -> None:
    run = await api.run()
    held = await api.call("POST", "/claims", {**ONCE, "key": "k", "scopeId": run})
    index = api.replica.machine.index
    reply = await api.call("POST", "/claims/k/verify", {"token": held["token"]})
    assert (reply["valid"], reply["generation"]) == (True, 1)
    assert reply.headers["X-Raft-Index"] == f"{index}/0"
    assert (await api.call("POST", "/claims/k/verify", {"token": "t"})).body == {"valid": False}
    for path, body, said in (
        ("/claims/k/verify", {}, "token: required"),
        ("/claims/k/verify", {"token": 1}, "token:"),
        ("/claims/k/verify", {"token": "t", "more": 1}, "more: unknown field"),
        ("/claims/k/verify?token=t", {"token": "t"}, "token: unknown query parameter"),
    ):
        refused = await api.call("POST", path, body)
        assert refused.code == "VALIDATION_FAILED"
        assert said in refused.error["message"]
    assert api.replica.machine.index == index


@served
async def test_poll_returns_when_its_key_completes(api: Api) -> None:
    run, token = await held(api)
    polls = [poll(api, run) for _ in range(5)]
    await eventually(lambda: len(api.server._registry) == 5)
    index = api.replica.machine.index
    await api.call("POST", "/once/acquire", {**ONCE, "key": "other", "scopeId": run})
    assert not any(task.done() for task in polls)
    await api.call("POST", "/once/complete", {"scopeId": run, "key": "w", "token": token, "result": [1]})
    for task in polls:
        reply = await task
        assert (reply["state"], reply["result"]) == ("DONE", [1])
        assert int(reply.headers["X-Raft-Index"].partition("/")[0]) > index
    assert len(api.server._registry) == 0
    assert not api.server._registry._watchers


@served
async def test_poll_returns_the_current_state_on_timeout(api: Api) -> None:
    run, _ = await held(api)
    assert (await poll(api, run, 30))["state"] == "HELD"
    assert (await poll(api, run, 0))["state"] == "HELD"


@served
async def test_poll_of_an_open_key_does_not_wait(api: Api) -> None:
    run = await api.run()
    assert (await poll(api, run))["state"] == "OPEN"


@served
async def test_poll_returns_when_its_run_is_cancelled(api: Api) -> None:
    run, _ = await held(api)
    task = poll(api, run)
    await eventually(lambda: len(api.server._registry) == 1)
    await api.call("POST", f"/scopes/{run}/cancel")
    assert (await task).status == 200


@served
async def test_poll_returns_when_the_lease_expires(api: Api) -> None:
    run, _ = await held(api)
    task = poll(api, run)
    await eventually(lambda: len(api.server._registry) == 1)
    api.replica.advance(30_001)
    assert (await task)["state"] == "OPEN"


@served
async def test_poll_writes_no_entry_and_survives_a_leader_change(api: Api) -> None:
    run, token = await held(api)
    index, reads = api.replica.machine.index, api.replica.reads
    task = poll(api, run)
    await eventually(lambda: len(api.server._registry) == 1)
    api.replica.led = False
    await asyncio.sleep(0.01)
    api.replica.led = True
    assert api.replica.machine.index == index
    await api.call("POST", "/once/fail", {"scopeId": run, "key": "w", "token": token, "error": "e", "maxAttempts": 1})
    assert (await task)["state"] == "FAILED"
    assert api.replica.reads == reads + 1


@served
async def test_poll_is_removed_when_its_client_disconnects(api: Api) -> None:
    run, _ = await held(api)
    task = poll(api, run)
    await eventually(lambda: len(api.server._registry) == 1)
    task.cancel()
    await eventually(lambda: len(api.server._registry) == 0)
    await eventually(lambda: api.server.handler.in_flight == 0)


@served
async def test_draining_node_ends_polls_early(api: Api) -> None:
    run, _ = await held(api)
    task = poll(api, run)
    await eventually(lambda: len(api.server._registry) == 1)
    api.server._registry.drain()
    assert (await task)["state"] == "HELD"
    assert (await poll(api, run))["state"] == "HELD"


@served
async def test_a_key_that_is_revoked_ends_its_polls(api: Api) -> None:
    run, token = await held(api)
    keys = (await api.operate("GET", f"/spaces/{api.space}/keys"))["keys"]
    task = poll(api, run)
    await eventually(lambda: len(api.server._registry) == 1)
    other = await api.make_key()
    await api.operate("DELETE", f"/spaces/{api.space}/keys/{keys[0]['id']}")
    body = {"scopeId": run, "key": "w", "token": token, "result": 1}
    await api.call("POST", "/once/complete", body, key=other)
    assert (await task).status == 401


@served
async def test_watch_resumes_from_its_cursor(api: Api) -> None:
    start = (await api.call("GET", "/watch?waitSeconds=0"))["nextCursor"]
    task = asyncio.create_task(api.call("GET", f"/watch?types=claim.acquired&cursor={start}&waitSeconds=20"))
    await eventually(lambda: len(api.server._registry) == 1)
    run = await api.run()
    for _ in range(3):
        await api.call("POST", "/scopes", {})
    assert not task.done()
    await api.call("POST", "/claims", {**ONCE, "scopeId": run})
    page = await task
    (event,) = page["events"]
    assert (event["type"], event["scopeId"]) == ("claim.acquired", run)
    empty = await api.call("GET", f"/watch?cursor={page['nextCursor']}&waitSeconds=0")
    assert (empty["events"], bool(empty["nextCursor"])) == ([], True)


@pytest.mark.parametrize("wait", [0, 1, 30_000, 30_001, 2**63, 10**40])
@served
async def test_accepts_any_wait_duration(api: Api, wait: int) -> None:
    run = await api.run()
    assert (await poll(api, run, wait)).status == 200


@served
async def test_polls_of_one_key_share_their_watch_topics(api: Api) -> None:
    run, token = await held(api)
    tasks = [poll(api, run) for _ in range(50)]
    async with asyncio.timeout(HANG_SECONDS):
        while len(api.server._registry) < 50:
            await asyncio.sleep(0.01)
    assert len(api.server._registry._watchers) == 2  # the key, and its run
    await api.call("POST", "/once/complete", {"scopeId": run, "key": "w", "token": token, "result": None})
    replies: list[Any] = await asyncio.gather(*tasks)
    assert {reply["state"] for reply in replies} == {"DONE"}
