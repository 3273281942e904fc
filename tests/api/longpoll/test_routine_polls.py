"""The SDKs' background poll takes nothing from a program that fits a node's limits."""

import asyncio

import aiohttp
import pytest

from runstate_api.core.limits import ClientLimits
from tests.api.dispatch.test_operations import eventually
from tests.api.support.mailbox import WAIT_MS, Box, payloads
from tests.api.support.server import serving
from tests.api.support.steady_loop import run_steadily


def test_watches_have_their_own_count_of_polls():
    async def scenario():
        async with serving(limits=ClientLimits(polls_of_key=1)) as api:
            box = await Box.made(api)
            body = {"scopeIds": [box.run], "waitMs": WAIT_MS}
            watch = asyncio.create_task(api.call("POST", "/work/watch", body))
            await eventually(lambda: box.parked == 1)
            assert (await api.call("POST", "/work/watch", body)).code == "RATE_LIMITED"
            (receive,) = await box.park()
            await box.send("work")
            assert payloads([await receive]) == ["work"]
            await api.call("POST", f"/scopes/{box.run}/cancel")
            assert (await watch)["scopes"] == [{"scopeId": box.run, "effective": "CANCELLED"}]

    run_steadily(scenario())


@pytest.mark.parametrize("limit", ["connections", "connections_of_address"])
@pytest.mark.parametrize("state", ["waiting", "idle", "reused"])
def test_full_node_evicts_a_connection_whose_last_request_was_a_watch(limit, state):
    async def scenario():
        async with serving(limits=ClientLimits(**{limit: 1})) as api, aiohttp.ClientSession() as other:
            body = {"scopeIds": [await api.run()], "waitMs": WAIT_MS if state == "waiting" else 0}
            watch = asyncio.create_task(api.call("POST", "/work/watch", body))
            await eventually(lambda: watch.done() or len(api.server._registry))
            if state == "reused":  # as by a reverse proxy
                await api.call("GET", "/scopes")
            async with other.get(f"{api.url}/healthz") as response:
                assert response.status == (429 if state == "reused" else 200)
            assert (await watch).status == (429 if state == "waiting" else 200)

    run_steadily(scenario())
