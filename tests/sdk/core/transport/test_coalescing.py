"""Concurrent writes share a request, but succeed, fail and are cancelled independently."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from aiohttp import web

from chaos.harness.ports import HOST
from runstate import AsyncRunstate, ConflictError, RateLimitError, Runstate, ValidationError
from runstate._core.runtime.loop import run_async
from runstate._core.transport.http import HttpClient, Response
from runstate._core.transport.retrying import FEATURE_LEVEL
from runstate._core.transport.writes import Coalescer
from runstate.testing import Server
from tests.sdk.support.proxy import Proxy

MANY = 12


@pytest.fixture
def proxy(memory_server: Server) -> Iterator[Proxy]:
    with Proxy(memory_server.url) as proxy:
        yield proxy


def options(server: Server, url: str) -> dict[str, Any]:
    return {"api_key": server.api_key, "space_id": server.space_id, "endpoints": [url]}


def together(proxy: Proxy) -> list[int]:
    """Return the size of each batch request."""
    requests = [request for request in proxy.requests if b"/batch " in request]
    return [len(json.loads(request.partition(b"\r\n\r\n")[2])["operations"]) for request in requests]


@asynccontextmanager
async def serving(handler: Callable[[web.Request], Awaitable[web.Response]]) -> AsyncIterator[str]:
    """Yield the URL of a server that passes the client's level check, and gives all other requests to this handler."""

    async def whoami(_: web.Request) -> web.Response:
        return web.json_response({}, headers={"X-Feature-Level": str(FEATURE_LEVEL)})

    application = web.Application()
    application.router.add_get("/v1/whoami", whoami)
    application.router.add_route("*", "/{path:.*}", handler)
    runner = web.AppRunner(application)
    await runner.setup()
    await web.TCPSite(runner, HOST, 0).start()
    yield f"http://{HOST}:{runner.addresses[0][1]}"
    await runner.cleanup()


def at_once(calls: list[Any]) -> Any:
    """Start all calls in one iteration of the client's event loop."""

    async def gather() -> list[Any]:
        return await asyncio.gather(*calls, return_exceptions=True)

    return run_async(gather())


def claim(client: AsyncRunstate, run: str, key: str, **more: Any) -> Any:
    body = {"scopeId": run, "key": key, "holder": "h", "holderSession": "s", **more}
    return client._space.request("POST", "/claims", body)


def test_batched_calls_have_independent_outcomes(memory_server: Server, proxy: Proxy) -> None:
    async def main() -> None:
        async with AsyncRunstate(**options(memory_server, proxy.url)) as client:
            run = (await client.scopes.create()).id
            request = client._space.request
            settings = {"name": "quota", "unitsLimit": 1, "windowSeconds": 60}
            quota = (await run_async(request("POST", "/allowances", settings))).body
            await run_async(claim(client, run, "taken"))
            spent = {"scopeId": run, "holder": "h"}
            path = f"/allowances/{quota['id']}/consume"
            calls = [claim(client, run, f"k{number}") for number in range(MANY)]
            calls += [claim(client, run, "taken", holder="other"), claim(client, run, "bad", leaseSeconds=-1)]
            calls += [request("POST", path, spent), request("POST", path, spent)]
            *claims, held, invalid, first, second = await at_once(calls)
            assert [reply.body["key"] for reply in claims] == [f"k{number}" for number in range(MANY)]
            assert isinstance(held, ConflictError)
            assert isinstance(invalid, ValidationError)
            assert first.status == 201
            assert isinstance(second, RateLimitError)
            assert second.retry_after is not None
            assert 0 < second.retry_after <= 30

    asyncio.run(main())
    assert together(proxy) == [MANY + 4]


def test_single_call_is_not_batched(memory_server: Server, proxy: Proxy) -> None:
    with Runstate(**options(memory_server, proxy.url)) as client:
        run = client.scopes.create()
        for _ in range(3):
            run.claim("alone").acquire().release()
    assert together(proxy) == []


def test_calls_of_a_lost_batch_are_retried_singly_and_applied_once(memory_server: Server, proxy: Proxy) -> None:
    async def main() -> None:
        async with AsyncRunstate(**options(memory_server, proxy.url)) as client:
            run = (await client.scopes.create()).id
            proxy.cut_replies(lambda request: b"/batch " in request)
            replies = await at_once([claim(client, run, f"k{number}") for number in range(MANY)])
            assert [reply.body["generation"] for reply in replies] == [1] * MANY

    asyncio.run(main())
    assert (proxy.cuts, together(proxy)) == (1, [MANY])
    assert sum(b"/claims HTTP" in request for request in proxy.requests) == MANY


def test_cancelling_a_call_does_not_affect_its_batch(memory_server: Server, proxy: Proxy) -> None:
    """Cancel the first call, which would send the batch, then an unsent call and one in flight."""

    async def main() -> None:
        async with AsyncRunstate(**options(memory_server, proxy.url)) as client:
            run = (await client.scopes.create()).id

            async def some_leave() -> list[Any]:
                tasks = [asyncio.ensure_future(claim(client, run, f"c{number}")) for number in range(MANY)]
                await asyncio.sleep(0)
                tasks[0].cancel()
                tasks[1].cancel()
                while not proxy.late:
                    await asyncio.sleep(0.001)
                tasks[2].cancel()
                proxy.resume()
                return await asyncio.gather(*tasks, return_exceptions=True)

            proxy.keep_back(lambda request: b"/batch " in request)
            replies = await run_async(some_leave())
            assert [reply.body["key"] for reply in replies[3:]] == [f"c{number}" for number in range(3, MANY)]
            assert all(isinstance(reply, asyncio.CancelledError) for reply in replies[:3])

    asyncio.run(main())


def test_large_writes_share_batches_that_a_node_always_accepts() -> None:
    sizes = []

    async def note(request: web.Request) -> web.Response:
        sizes.append(count := len((await request.json()).get("operations", [None])))
        return web.json_response({"results": [{"status": 200, "body": {}}] * count})

    async def main() -> None:
        company = Coalescer(wire := HttpClient(), {})
        async with serving(note) as url:
            headers = {"Idempotency-Key": "k", "Idempotency-Attempt": "1", "X-Max-Queue-Ms": "1000"}
            bodies = [json.dumps({"text": "x" * size}).encode() for size in (60_000, 200_000, 60_000, 60_000, 9, 9)]
            await asyncio.gather(*(company.send("POST", url, "/v1/spaces/s/n", headers, each, 20.0) for each in bodies))
            await wire.close()

    asyncio.run(main())
    assert sorted(sizes) == [1, 2, 3]


def test_fallback_to_single_requests_uses_the_remaining_timeout() -> None:
    given: dict[str, float] = {}

    class Noting(HttpClient):
        async def send(self, method: str, url: str, target: str, *rest: Any) -> Response:
            given[target.rpartition("/")[2]] = rest[-1]
            return await super().send(method, url, target, *rest)

    async def slow(request: web.Request) -> web.Response:
        if request.path.endswith("/batch"):
            await asyncio.sleep(0.3)
            return web.Response(status=429)
        return web.json_response({})

    async def main() -> None:
        wire = Noting()
        company = Coalescer(wire, {})
        async with serving(slow) as url:
            headers = {"Idempotency-Key": "k", "Idempotency-Attempt": "1", "X-Max-Queue-Ms": "1000"}
            calls = [company.send("POST", url, f"/v1/spaces/s/{n}", headers, b"{}", 20.0) for n in range(2)]
            assert [answer.status for answer in await asyncio.gather(*calls)] == [200, 200]
            await wire.close()

    asyncio.run(main())
    assert given["batch"] == 20.0
    assert max(given["0"], given["1"]) <= 19.8
