"""A client writes nothing to a cluster below its feature level, and reads that level at most once."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate import AsyncRunstate, AuthError, ConfigError, Runstate, UnavailableError
from runstate._core.runtime.loop import run_async, run_sync
from runstate._core.transport.retrying import FEATURE_LEVEL
from runstate.testing import Server
from runstate_api.testing.server import MemoryServer
from runstate_statemachine.schema import log_entry
from tests.sdk.core.transport.test_coalescing import at_once, options, together
from tests.sdk.support.proxy import Proxy

REFUSAL = (
    "this SDK needs feature level 9, but the cluster is at level 8 (nothing was changed). Upgrade every node and "
    "remove the node option `max_feature_level`. The cluster then raises its level by itself."
)


@asynccontextmanager
async def held_back() -> AsyncIterator[Any]:
    server = MemoryServer(8)
    await server.start()
    try:
        yield server
    finally:
        await server.stop()


def methods(proxy: Proxy) -> list[bytes]:
    return [request.split()[0] for request in proxy.requests if b" HTTP/1.1\r\n" in request]


def test_the_sdk_needs_the_level_of_this_server() -> None:
    assert FEATURE_LEVEL == log_entry.FEATURE_LEVEL


def test_nothing_is_written_at_level_8_and_the_same_client_works_after_the_raise() -> None:
    async def main() -> None:
        async with held_back() as server:
            with Proxy(server.url) as proxy:
                async with AsyncRunstate(**options(server, proxy.url)) as client:
                    assert (await run_async(client._space.request("GET", "/scopes"))).status == 200
                    errors = await at_once([client._space.request("POST", "/scopes", {}) for _ in range(3)])
                    assert [(type(error), error.message) for error in errors] == [(ConfigError, REFUSAL)] * 3
                    assert set(methods(proxy)) == {b"GET"}
                    server.replica.raise_level()
                    assert (await (await client.scopes.create()).status())["effective"] == "ACTIVE"

    asyncio.run(main())


def test_a_worker_stops_with_the_remedy_at_level_8() -> None:
    async def main() -> None:
        async with held_back() as server:
            client = Runstate(**options(server, server.url))
            client.queue("count", len)
            with pytest.raises(ConfigError, match="max_feature_level"):
                await asyncio.wait_for(client.aserve(), HANG_SECONDS)
            await asyncio.to_thread(client.close)

    asyncio.run(main())


def test_concurrent_first_writes_share_one_read_and_one_batch(memory_server: Server) -> None:
    async def main(url: str) -> None:
        async with AsyncRunstate(**options(memory_server, url)) as client:
            await at_once([client._space.request("POST", "/scopes", {}) for _ in range(5)])
            await client.scopes.create()

    with Proxy(memory_server.url) as proxy:
        asyncio.run(main(proxy.url))
    assert (methods(proxy), together(proxy)) == ([b"GET", b"POST", b"POST"], [5])


def test_an_earlier_read_has_already_shown_the_level(memory_server: Server) -> None:
    with Proxy(memory_server.url) as proxy, Runstate(**options(memory_server, proxy.url)) as client:
        run_sync(client._space.request("GET", "/scopes"))
        client.scopes.create()
    assert methods(proxy) == [b"GET", b"POST"]


def test_the_check_needs_no_permission_but_a_valid_key(memory_server: Server) -> None:
    made = run_sync(memory_server.client()._space.request("POST", "/keys", {"permissions": ["work"]}))
    assert memory_server.client(api_key=made.body["key"]).scopes.create().id
    with pytest.raises(AuthError):
        memory_server.client(api_key="rsk_wrong").scopes.create()


def test_writes_that_share_an_unanswered_read_keep_their_own_timeouts(
    memory_server: Server, advance_loop: Callable[[float], None]
) -> None:
    async def work(client: AsyncRunstate, proxy: Proxy) -> None:
        def write(seconds: float) -> asyncio.Task[Any]:
            request = client._space.request("POST", "/scopes", {}, within_seconds=seconds, attempt_seconds=seconds)
            return asyncio.create_task(request)

        first = write(600)
        hurried = write(60)
        patient = write(6000)
        while not proxy.late:
            await asyncio.sleep(0.001)
        for seconds, task in ((61, hurried), (601, first)):
            assert not task.done()
            advance_loop(seconds)
            with pytest.raises(UnavailableError, match=r"no node served the request in time \(nothing was changed\)"):
                await task
        proxy.resume()
        assert (await patient).status == 201

    async def main(proxy: Proxy) -> None:
        async with AsyncRunstate(**options(memory_server, proxy.url)) as client:
            await run_async(work(client, proxy))

    with Proxy(memory_server.url) as proxy:
        proxy.keep_back(lambda request: b"/whoami " in request)
        asyncio.run(main(proxy))
    assert methods(proxy).count(b"POST") == 1
