"""Waiting for quota units: a queued request writes nothing while it waits, and is woken on time."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from runstate_statemachine.schema.log_entry import decode_operation
from tests.api.dispatch.test_operations import eventually, held_for
from tests.api.support.server import Api, Reply, served


async def used_up(api: Api) -> tuple[str, str]:
    """Return a run, and a quota of one unit per minute that has just been exhausted."""
    run = await api.run()
    quota = (await api.call("PUT", "/allowances/by-name/q", {"unitsLimit": 1, "windowSeconds": 60}))["id"]
    taken = await api.call("POST", f"/allowances/{quota}/consume", {"scopeId": run, "holder": "h"})
    assert (taken.status, taken["remaining"]) == (201, 0)
    return run, quota


def waiting(api: Api, run: str, quota: str, wait_ms: int = 25_000, **options: Any) -> asyncio.Task[Reply]:
    body = {"scopeId": run, "holder": "h", "units": 1, "ttlSeconds": 600, "waitMs": wait_ms}
    return asyncio.create_task(api.call("POST", f"/allowances/{quota}/wait", body, **options))


def written(api: Api) -> list[str]:
    return [decode_operation(data).name for entry in api.replica.entries for data in entry]


@served
async def test_waiter_is_granted_when_the_window_opens(api: Api) -> None:
    run, quota = await used_up(api)
    first = waiting(api, run, quota)
    await eventually(lambda: len(api.server._registry) == 1)
    second = waiting(api, run, quota)
    await eventually(lambda: len(api.server._registry) == 2)
    before = written(api)
    api.replica.advance(60_000)
    reply = await first
    assert (reply.status, reply["state"]) == (200, "GRANTED")
    assert reply["consumptionId"].startswith("con_")
    assert not second.done()
    polled = asyncio.create_task(api.call("GET", f"/allowance-waiters/{reply['waiterId']}?waitMs=25000"))
    assert (await polled).body == reply.body
    api.replica.advance(60_000)
    assert (await second)["state"] == "GRANTED"
    assert written(api) == before, "neither waiting nor being served proposes an operation"
    assert len(api.server._registry) == 0


@served
async def test_waiter_keeps_its_position_after_its_request_times_out(api: Api) -> None:
    run, quota = await used_up(api)
    reply = await waiting(api, run, quota, wait_ms=30)
    assert (reply.status, reply["state"], reply["position"]) == (200, "WAITING", 1)
    assert written(api)[-1] == "allowances.wait"
    api.replica.advance(60_000)
    found = await api.call("GET", f"/allowance-waiters/{reply['waiterId']}")
    assert found["state"] == "GRANTED"


@served
async def test_retry_finds_the_same_waiter(api: Api) -> None:
    run, quota = await used_up(api)
    task = waiting(api, run, quota, idempotency_key="i")
    await eventually(lambda: len(api.server._registry) == 1)
    again = waiting(api, run, quota, idempotency_key="i")
    await eventually(lambda: api.server.handler.in_flight == 2)
    api.replica.advance(60_000)
    replies = [await task, await again]
    assert [reply["state"] for reply in replies] == ["GRANTED", "GRANTED"]
    assert replies[0].body == replies[1].body
    assert (await waiting(api, run, quota, idempotency_key="i")).body == replies[0].body
    assert written(api).count("allowances.wait") == 3
    assert len(api.replica.machine.store.dump()["ended_waiters"]) == 1


@served
async def test_a_long_poll_of_a_waiter_ends_with_its_run(api: Api) -> None:
    run, quota = await used_up(api)
    waiter = await waiting(api, run, quota, wait_ms=0)
    assert (waiter.status, waiter["state"]) == (201, "WAITING")
    poll = asyncio.create_task(api.call("GET", f"/allowance-waiters/{waiter['waiterId']}?waitMs=25000"))
    await eventually(lambda: len(api.server._registry) == 1)
    await api.call("POST", f"/scopes/{run}/cancel")
    assert (await poll)["state"] == "CANCELLED"


@served
async def test_exhausted_quota_sets_retry_after(api: Api) -> None:
    run, quota = await used_up(api)
    api.replica.advance(45_000)
    body = {"scopeId": run, "holder": "h"}
    refused = await api.call("POST", f"/allowances/{quota}/consume", body)
    assert (refused.status, refused.code, refused.headers["Retry-After"]) == (429, "ALLOWANCE_EXHAUSTED", "15")
    await api.call("POST", f"/allowances/{quota}/cooldown", {"seconds": 3600, "reason": None})
    refused = await api.call("POST", f"/allowances/{quota}/consume", body)
    assert (refused.status, refused.code, refused.headers["Retry-After"]) == (429, "ALLOWANCE_COOLDOWN", "30")


@pytest.mark.parametrize("key", [None, "i"])
@served
async def test_leader_loss_is_503_only_with_an_idempotency_key(
    api: Api, key: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    run, quota = await used_up(api)
    with held_for(monkeypatch, 0.05):
        task = waiting(api, run, quota, wait_ms=200, idempotency_key=key)
        await eventually(lambda: len(api.server._registry) == 1)
        api.replica.led = False
        if key is None:
            with pytest.raises(Exception, match="Server disconnected"):
                await task
        else:
            assert (await task).code == "UNAVAILABLE"
    api.replica.led = True
    assert len(api.replica.machine.store.dump()["waiters"]) == 1
