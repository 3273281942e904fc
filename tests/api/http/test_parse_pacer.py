"""Requests that arrive together are parsed over several iterations of the event loop."""

import asyncio
import re
import socket
from contextlib import ExitStack

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS
from runstate_api.http import parse_pacer
from runstate_statemachine.core.declarations import OPERATIONS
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


@served
async def test_renewal_is_parsed_before_earlier_requests(api, monkeypatch):
    monkeypatch.setattr(parse_pacer, "PARSES_MAX", 2)
    connections = api.server._http.limiter
    with ExitStack() as stack:
        before = connections.count
        clients = [stack.enter_context(socket.create_connection(("127.0.0.1", api.port))) for _ in range(20)]
        await eventually(lambda: connections.count == before + 20)
        for client in clients[:-1]:
            client.sendall(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n")
        clients[-1].sendall(b"POST /v1/spaces/s/claims/k/renew HTTP/1.1\r\nHost: x\r\n\r\n")
        responses = [await asyncio.to_thread(client.recv, 65_536) for client in clients]
    ids = [re.search(rb"X-Request-Id: (\S+)", response)[1] for response in responses]  # numbered as they start
    assert sorted(ids).index(ids[-1]) <= 4


def test_every_renewal_and_no_other_operation_is_recognized_before_parsing():
    for declared in OPERATIONS.values():
        for text in (f"POST {declared.path} HTTP/1.1", f'{{"operations":[{{"path":"{declared.path}"'):
            assert parse_pacer.looks_like_renewal(text.encode()) == (declared.renews is not None), text
