"""Connection pools behind a load balancer."""

import asyncio

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS
from runstate._core.transport.http import HttpClient, NoResponse


def test_a_timeout_retires_idle_connections_and_spares_requests_in_flight() -> None:
    async def scenario() -> None:
        seen: set[asyncio.Transport] = set()
        silent: set[asyncio.Transport] = set()
        polling, finish = asyncio.Event(), asyncio.Event()

        async def handle(request: web.BaseRequest) -> web.Response:
            assert request.transport is not None
            seen.add(request.transport)
            if request.path == "/poll" or request.transport in silent:
                polling.set()
                await finish.wait()
            return web.Response()

        async with RawTestServer(handle) as server:
            wire = HttpClient()

            async def get(path: str, seconds: float = HANG_SECONDS) -> int:
                return (await wire.send("GET", f"http://{server.host}:{server.port}", path, {}, None, seconds)).status

            poll = asyncio.create_task(get("/poll"))
            await polling.wait()
            await asyncio.gather(*[get("/") for _ in range(12)])
            silent.update(seen)
            with pytest.raises(NoResponse):
                await get("/", 0.05)
            assert await get("/") == 200
            finish.set()
            assert await poll == 200
            while not all(transport.is_closing() for transport in silent):
                assert await get("/") == 200
            assert len(seen - silent) == 1
            await wire.close()

    asyncio.run(asyncio.wait_for(scenario(), BEFORE_EXPIRY_SECONDS))


def test_a_put_to_a_node_that_dies_before_responding_may_have_been_applied() -> None:
    async def scenario() -> None:
        async def respond_then_die(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
            await reader.readuntil(b"\r\n\r\n")
            server.close()
            writer.close()

        server = await asyncio.start_server(respond_then_die, "127.0.0.1", 0)
        wire, url = HttpClient(), f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        try:
            await wire.send("GET", url, "/", {}, None, HANG_SECONDS)
            with pytest.raises(NoResponse):
                await wire.send("PUT", url, "/", {}, b"{}", HANG_SECONDS)
        finally:
            await wire.close()

    asyncio.run(scenario())
