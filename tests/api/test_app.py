"""Server startup and graceful shutdown."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import aiohttp
import pytest
import uvloop

from runstate_api.app import serve_http
from runstate_api.auth.credentials import KeyFileError
from runstate_api.core.limits import IDLE_DRAIN_SECONDS
from runstate_cluster.config.node_config import NodeConfig
from tests.api.dispatch.test_operations import eventually
from tests.api.support.replica import LocalReplica
from tests.api.support.server import Api, served

pytestmark = pytest.mark.slow


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port: int = taken.getsockname()[1]
        return port


def config(tmp_path: Path, key: str, port: int) -> NodeConfig:
    path = tmp_path / "operator.key"
    path.write_text(key)
    return NodeConfig(
        id="n1", listen=f"127.0.0.1:{port}", peers={"n1": "127.0.0.1:1"}, data=tmp_path, operator_key_file=path
    )


def test_listens_on_the_configured_address(tmp_path: Path) -> None:
    async def scenario() -> None:
        port = free_port()
        server = await serve_http(LocalReplica(), config(tmp_path, "rsop_0123456789abcdef\n", port))
        url = f"http://127.0.0.1:{port}"
        async with aiohttp.ClientSession() as session:
            async with session.get(f"{url}/readyz") as reply:
                assert reply.status == 200
            headers = {"Authorization": "Bearer rsop_0123456789abcdef"}
            async with session.get(f"{url}/admin/v1/spaces", headers=headers) as reply:
                assert reply.status == 200
            await server.stop(1.0)
            with pytest.raises(aiohttp.ClientConnectorError):
                await session.get(f"{url}/readyz")

    uvloop.run(scenario())


def test_invalid_operator_key_prevents_startup(tmp_path: Path) -> None:
    with pytest.raises(KeyFileError):
        asyncio.run(serve_http(LocalReplica(), config(tmp_path, "short", free_port())))


@served
async def test_stop_waits_for_requests_in_flight(api: Api) -> None:
    run = await api.run()
    api.replica.led = False
    write = asyncio.create_task(api.call("PUT", "/runs/late", {}))
    await eventually(lambda: api.server.handler.in_flight == 1)
    stopping = asyncio.create_task(api.server.stop(5.0))
    await asyncio.sleep(0.05)
    assert not stopping.done()
    api.replica.led = True
    reply = await write
    assert reply.status == 201
    await stopping
    assert api.server._http.limiter.count == 0
    assert run


@served
async def test_request_during_shutdown_is_served_with_connection_close(api: Api) -> None:
    await api.run()  # leaves a connection that is kept alive
    stopping = asyncio.create_task(api.server.stop(5.0))
    await asyncio.sleep(0)
    assert api.server.handler.draining
    reply = await api.call("PUT", "/runs/late", {})
    assert (reply.status, reply.headers["Connection"]) == (201, "close")
    await asyncio.wait_for(stopping, 0.5)


@served
async def test_idle_connection_does_not_delay_shutdown(api: Api) -> None:
    await api.run()
    assert api.server._http.limiter.count == 1
    await asyncio.wait_for(api.server.stop(5.0), IDLE_DRAIN_SECONDS + 1)
    assert api.server._http.limiter.count == 0


@served
async def test_stop_ends_long_polls_early(api: Api) -> None:
    run = await api.run()
    await api.call("POST", "/once/acquire", {"key": "w", "scopeId": run, "holder": "h", "holderSession": "s"})
    poll = asyncio.create_task(api.call("GET", f"/once?scopeId={run}&key=w&waitMs=30000"))
    await eventually(lambda: len(api.server._registry) == 1)
    await api.server.stop(5.0)
    assert (await poll)["state"] == "HELD"


@served
async def test_stop_aborts_requests_after_the_timeout(api: Api) -> None:
    api.replica.led = False
    write = asyncio.create_task(api.call("PUT", "/runs/late", {}))
    await eventually(lambda: api.server.handler.in_flight == 1)
    await api.server.stop(0.05)
    with pytest.raises(aiohttp.ClientError):
        await write
