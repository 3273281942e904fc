"""Requests that arrive together are parsed over several iterations of the event loop."""

import asyncio
import socket
from contextlib import ExitStack

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS
from runstate_api.http import parse_pacer
from tests.api.dispatch.test_operations import eventually
from tests.api.support.server import served


@served
async def test_simultaneous_requests_are_parsed_a_few_at_a_time(api, monkeypatch):
    monkeypatch.setattr(parse_pacer, "PARSES_MAX", 2)
    requests, connections = api.server.handler._counters.requests, api.server._http.limiter
    with ExitStack() as stack:
        before = connections.count
        clients = [stack.enter_context(socket.create_connection(("127.0.0.1", api.port))) for _ in range(10)]
        await eventually(lambda: connections.count == before + 10)
        for served_before in (0, 10):  # the second round shows that reading resumes
            for client in clients:
                client.sendall(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n")
            counts = {served_before}
            async with asyncio.timeout(BEFORE_EXPIRY_SECONDS):
                while max(counts) < served_before + 10:
                    await asyncio.sleep(0)
                    counts.add(requests["healthz", 200, ""])
            assert len(counts) >= 5
