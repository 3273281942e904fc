"""A node confirms the waiters of its clients when their wait queue is probed."""

from __future__ import annotations

import asyncio

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS
from runstate_statemachine.leasing.wait_queue import WAITERS, unconfirmed
from runstate_statemachine.primitives.pools.state import SIGNAL_MS
from tests.api.support.server import Api, Reply, served


@pytest.mark.parametrize("client", ["open acquire", "long poll", "short polls", "repeated acquires"])
@served
async def test_a_live_pool_waiter_passes_dead_ones(api: Api, client: str) -> None:
    pool = "/permits/" + (await api.call("PUT", "/permits/by-name/p", {"units": 1}))["id"]
    body = {"scopeId": await api.run(), "holder": "dead", "units": 1}
    for _ in range(5):
        await api.call("POST", f"{pool}/wait", body)
    body["holder"] = "live"

    async def acquire() -> Reply:
        if client == "open acquire":
            return await api.call("POST", f"{pool}/acquire", {**body, "holderSession": "s", "waitMs": 30_000})
        waiter = (await api.call("POST", f"{pool}/wait", body))["waiterId"]
        poll = f"/permit-waiters/{waiter}?waitMs={30_000 if client == 'long poll' else 0}"
        while True:
            if client == "repeated acquires" or (await api.call("GET", poll))["state"] != "WAITING":
                reply = await api.call("POST", f"{pool}/acquire", {**body, "holderSession": "s", "waiterId": waiter})
                if reply.status == 201:
                    return reply

    async with asyncio.timeout(BEFORE_EXPIRY_SECONDS):
        acquiring = asyncio.create_task(acquire())
        for _ in range(2):
            while True:
                await asyncio.sleep(0.01)
                if any(
                    w.holder == "live" and not unconfirmed(w) for w in api.replica.machine.store.rows(WAITERS).all()
                ):
                    break
            api.replica.advance(SIGNAL_MS // 2)
        assert (await acquiring).status == 201
