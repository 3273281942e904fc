"""Connections: malformed HTTP, disconnects, timeouts, pipelining and limits."""

from __future__ import annotations

import asyncio
import gc
import json
import logging
import re
import socket

import pytest
from aiohttp import web

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS
from runstate_api.core import limits
from runstate_api.http import body as http_body
from runstate_api.http.connection import Connection
from runstate_api.http.response import Page
from runstate_api.openapi.document import OpenApiPages
from tests.api.dispatch.test_operations import eventually
from tests.api.support.server import Api, served

pytestmark = pytest.mark.slow

QUEUED = 32  # pipelined requests that aiohttp parses ahead


@pytest.fixture
def large_page(monkeypatch: pytest.MonkeyPatch) -> None:
    """Serve 250 KB at /openapi.json without generating the document."""
    page = Page(200, "application/json", b"{}".ljust(250_000))
    monkeypatch.setattr(OpenApiPages, "_render", lambda _, content_type: page)


def envelope(answer: bytes) -> dict[str, str]:
    head, _, body = answer.partition(b"\r\n\r\n")
    error: dict[str, str] = json.loads(body)["error"]
    assert b"X-Request-Id: %b" % error["requestId"].encode() in head
    assert b"Connection: close" in head
    assert b"Content-Type: application/json" in head
    return error


@pytest.mark.parametrize(
    "request_",
    [
        b"GARBAGE\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n",
        b"GET / HTTP/9.9\r\nHost: x\r\n\r\n",
        b"GET\r\n\r\n",
        b"GET / HTTP/1.1\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost x\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: x\r\nA\x00: b\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: x\r\n folded\r\n\r\n",
        b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: -1\r\n\r\n",
        b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n",
        b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n",
        b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: odd\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: x\r\n" + b"".join(b"H%d: x\r\n" % i for i in range(limits.HEADERS + 10)) + b"\r\n",
        b"GET /" + b"a" * (limits.LINE_BYTES + 10) + b" HTTP/1.1\r\nHost: x\r\n\r\n",
        b"GET http://xn--a/ HTTP/1.1\r\nHost: x\r\n\r\n",
    ],
    ids=range(15),
)
@served
async def test_malformed_http_gets_an_error_envelope(api: Api, request_: bytes) -> None:
    answer = await api.wire(request_)
    assert answer.startswith(b"HTTP/1.1 400 "), answer
    assert envelope(answer)["code"] == "VALIDATION_FAILED"


@served
async def test_a_header_that_is_too_long_is_not_echoed(api: Api) -> None:
    secret = b"rsk_" + b"s" * limits.HEADER_BYTES
    answer = await api.wire(b"GET / HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer " + secret + b"\r\n\r\n")
    assert answer.startswith(b"HTTP/1.1 400 ")
    assert b"rsk_" not in answer
    assert "16384 bytes" in envelope(answer)["message"]


@served
async def test_malformed_chunks_get_an_error_envelope(api: Api) -> None:
    head = f"POST /v1/spaces/{api.space}/scopes HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {api.key}\r\n"
    for chunks in (b"zz\r\n", b"2\r\n{}x"):
        answer = await api.wire(f"{head}Transfer-Encoding: chunked\r\n\r\n".encode() + chunks)
        assert answer.startswith(b"HTTP/1.1 400 "), answer
        assert envelope(answer)["code"] == "VALIDATION_FAILED"


@served
async def test_disconnect_during_the_body_is_not_an_internal_error(api: Api) -> None:
    head = f"POST /v1/spaces/{api.space}/scopes HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {api.key}\r\n"
    assert await api.wire(f"{head}Content-Length: 100\r\n\r\n{{".encode(), end=True) == b""
    assert (await api.request("GET", "/healthz")).status == 200


@served
async def test_pipelined_responses_keep_their_order(api: Api) -> None:
    get = f"GET /v1/spaces/{api.space}/scopes?limit=%d HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {api.key}\r\n\r\n"
    last = b"GET /healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
    answer = await api.wire((get % 5 + get % 0 + get % 5).encode() + last)
    assert re.findall(rb"HTTP/1.1 (\d+) ", answer) == [b"200", b"400", b"200", b"200"]


@served
async def test_http_1_0_connection_closes_after_the_response(api: Api) -> None:
    answer = await api.wire(b"GET /healthz HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
    assert b"Connection: close" in answer
    assert answer.endswith(b'"node":"n1"}')


@served
async def test_connection_over_the_limit_gets_429(api: Api) -> None:
    room = api.server._http.limiter
    await api.run()  # authenticates the connection
    room.limit = room.count
    answer = await api.wire(b"")
    assert answer.startswith(b"HTTP/1.1 429 "), answer
    assert envelope(answer)["code"] == "SERVICE_RATE_LIMITED"
    assert (await api.request("GET", "/healthz")).status == 200


async def _ends(reader: asyncio.StreamReader) -> bytes:
    async with asyncio.timeout(BEFORE_EXPIRY_SECONDS):
        return await reader.read()


@served
async def test_trickled_headers_time_out(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HEAD_SECONDS", 0.3)
    reader, writer = await asyncio.open_connection("127.0.0.1", api.port)
    ended = asyncio.create_task(_ends(reader))
    for byte in b"GET /healthz HTTP/1.1\r\nHost: " + b"x" * 10_000:
        writer.write(bytes((byte,)))
        await asyncio.sleep(0.01)
        for _ in range(5):  # writing to a closed socket would lose the response, so check for it first
            await asyncio.sleep(0)
        if ended.done():
            break
    answer = await ended
    assert answer.startswith(b"HTTP/1.1 400 "), answer
    assert "not received within 0.3 s" in envelope(answer)["message"]
    writer.close()


@served
async def test_header_timeout_applies_per_request(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HEAD_SECONDS", 0.3)
    reader, writer = await asyncio.open_connection("127.0.0.1", api.port)
    for _ in range(2):
        for part in (b"GET /healthz HTTP/1.1\r\n", b"Host: x\r\n\r\n"):
            writer.write(part)
            await asyncio.sleep(0.05)
        assert (await reader.readuntil(b'"n1"}')).startswith(b"HTTP/1.1 200 ")
        await asyncio.sleep(0.4)  # longer than the header timeout, between two requests
    writer.close()


@pytest.mark.usefixtures("large_page")
@served
async def test_client_that_does_not_read_is_disconnected(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "READER_SECONDS", 0.3)
    room = api.server._http.limiter
    before = room.count
    _, writer = await asyncio.open_connection("127.0.0.1", api.port, limit=1024)
    async with asyncio.timeout(BEFORE_EXPIRY_SECONDS):
        while room.count == before:
            await asyncio.sleep(0.01)
        writer.write(b"GET /openapi.json HTTP/1.1\r\nHost: x\r\n\r\n" * 200)  # some 50 MB
        while room.count > before:
            await asyncio.sleep(0.01)
    assert (await api.request("GET", "/healthz")).status == 200
    writer.close()


@served
async def test_silent_connections_are_evicted_for_active_clients(api: Api) -> None:
    run = await api.run()
    body = {"key": "k", "scopeId": run, "holder": "h", "holderSession": "s"}
    token = (await api.call("POST", "/claims", body))["token"]
    http = api.server._http
    http.limiter.limit = 10
    silent = []
    for number in range(30):
        silent.append((await asyncio.open_connection("127.0.0.1", api.port))[1])
        if number % 10 == 9:  # on the existing connection, and on a new one
            assert (await api.call("POST", "/claims/k/renew", {"token": token})).status == 200
            answer = await api.wire(b"GET /healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
            assert answer.startswith(b"HTTP/1.1 200 ")
    assert http.limiter.evicted > 15
    for writer in silent:
        writer.close()


@served
async def test_sockets_have_keepalive_and_a_user_timeout(api: Api) -> None:
    await api.run()
    (connection, *_) = api.server._http
    assert connection.transport is not None
    accepted = connection.transport.get_extra_info("socket")
    milliseconds = 1000 * round(limits.TCP_TIMEOUT_SECONDS)
    assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == milliseconds
    assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1


@served
async def test_late_malformed_chunk_gets_400_by_the_body_timeout(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_body, "BODY_SECONDS", 0.3)
    monkeypatch.setattr(limits, "LINGER_SECONDS", 0.05)
    head = f"POST /v1/spaces/{api.space}/scopes HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {api.key}\r\n"
    reader, writer = await asyncio.open_connection("127.0.0.1", api.port)
    writer.write(f"{head}Transfer-Encoding: chunked\r\nExpect: 100-continue\r\n\r\n".encode())
    await reader.readuntil(b"100 Continue\r\n\r\n")
    writer.write(b"zz\r\n")
    answer = await _ends(reader)
    assert answer.startswith(b"HTTP/1.1 400 "), answer
    assert envelope(answer)["message"].startswith("body: ")
    writer.close()


@served
async def test_slow_body_does_not_use_up_the_wait_for_a_leader(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    read, deadlines = api.replica.read, []
    monkeypatch.setattr(api.replica, "read", lambda deadline: deadlines.append(deadline) or read(deadline))
    head = f"POST /v1/spaces/{api.space}/scopes HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {api.key}\r\n"
    reader, writer = await asyncio.open_connection("127.0.0.1", api.port)
    writer.write(f"{head}Content-Length: 1\r\nExpect: 100-continue\r\n\r\n".encode())
    await reader.readuntil(b"100 Continue\r\n\r\n")
    await asyncio.sleep(0.01)
    sent_at = asyncio.get_running_loop().time()
    writer.write(b"{")
    assert (await reader.readline()).startswith(b"HTTP/1.1 400 ")
    assert min(deadlines) >= sent_at + limits.LEADER_WAIT_SECONDS
    writer.close()


@pytest.mark.parametrize("protocol", ["h2c", "websocket"])
@served
async def test_upgrade_header_is_ignored(api: Api, protocol: str) -> None:
    """As Java's client does with every first request."""
    head = f"POST /v1/spaces/{api.space}/scopes HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {api.key}\r\n"
    offer = f"{head}Connection: Upgrade, HTTP2-Settings\r\nUpgrade: {protocol}\r\nHTTP2-Settings: AAMAAABkAAQ\r\n"
    reader, writer = await asyncio.open_connection("127.0.0.1", api.port)
    for _ in range(2):
        writer.write(f"{offer}Content-Length: 14\r\n\r\n".encode() + b'{"name":"its')
        await eventually(lambda: api.server.handler.in_flight == 1)
        writer.write(b'"}')
        assert b'"name":"its"' in await reader.readuntil(b"}")
    writer.write(f"{head}Content-Length: 0\r\nConnection: close\r\n\r\n".encode())
    assert (await _ends(reader)).startswith(b"HTTP/1.1 201 ")
    writer.close()


@served
async def test_long_pipeline_is_served_completely(api: Api) -> None:
    """This also holds after bodies that arrived in parts, each of which counts as one request in progress."""
    head = f"PUT /v1/spaces/{api.space}/runs/%d HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {api.key}\r\n"
    reader, writer = await asyncio.open_connection("127.0.0.1", api.port)
    for number in range(QUEUED + 1):
        writer.write(f"{head % number}Content-Length: 2\r\n\r\n".encode())
        await eventually(lambda: api.server.handler.in_flight == 1)
        writer.write(b"{}")
        assert (await reader.readuntil(b"}")).startswith(b"HTTP/1.1 201 ")
    count = 10 * QUEUED
    writer.write("".join(f"{head % number}Content-Length: 2\r\n\r\n{{}}" for number in range(count)).encode())
    writer.write(b"GET /healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
    answers = re.findall(rb'"name":"(\d+)"', await _ends(reader))
    assert answers == [b"%d" % number for number in range(count)]
    writer.close()


@served
async def test_complete_request_is_applied_after_a_disconnect(api: Api) -> None:
    head = f"PUT /v1/spaces/{api.space}/runs/parting HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {api.key}\r\n"
    index = api.replica.machine.index
    await api.wire(f"{head}Content-Length: 0\r\n\r\n".encode(), end=True)
    await eventually(lambda: api.replica.machine.index == index + 1)


@served
async def test_idle_timeout_spares_long_polls(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "IDLE_SECONDS", 0.2)
    run = await api.run()
    await api.call("POST", "/once/acquire", {"key": "w", "scopeId": run, "holder": "h", "holderSession": "s"})
    poll = f"GET /v1/spaces/{api.space}/once?scopeId={run}&key=w&waitMs=1000 HTTP/1.1\r\nHost: x\r\n"
    answer = await api.wire(f"{poll}Authorization: Bearer {api.key}\r\n\r\n".encode())
    assert answer.startswith(b"HTTP/1.1 200 ")
    assert b'"HELD"' in answer
    assert await api.wire(b"") == b""


async def _waiting(api: Api, run: str, wait_ms: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter, Connection]:
    """Open a connection with a pending long poll. Return both ends of it."""
    await api.call("POST", "/once/acquire", {"key": "w", "scopeId": run, "holder": "h", "holderSession": "s"})
    poll = f"GET /v1/spaces/{api.space}/once?scopeId={run}&key=w&waitMs={wait_ms} HTTP/1.1\r\nHost: x\r\n"
    reader, writer = await asyncio.open_connection("127.0.0.1", api.port)
    writer.write(f"{poll}Authorization: Bearer {api.key}\r\n\r\n".encode())
    await eventually(lambda: api.server.handler.in_flight == 1)
    (connection,) = (one for one in api.server._http if not one.idle)
    return reader, writer, connection


def post(api: Api, framing: str) -> bytes:
    head = f"POST /v1/spaces/{api.space}/scopes HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {api.key}\r\n"
    return f"{head}{framing}\r\n\r\n".encode()


@served
async def test_trailers_do_not_become_headers_of_the_next_request(api: Api) -> None:
    """aiohttp would pass it on. Through a proxy that shares connections, a client could get another's key."""
    trailer = f"0\r\nAuthorization: Bearer {api.key}\r\n\r\n".encode()
    unkeyed = f"GET /v1/spaces/{api.space}/scopes HTTP/1.1\r\nHost: x\r\n\r\n".encode()
    for together in (True, False):
        reader, writer = await asyncio.open_connection("127.0.0.1", api.port)
        writer.write(post(api, "Transfer-Encoding: chunked") + b"2\r\n{}\r\n" + trailer + unkeyed * together)
        answer = await reader.readuntil(b"}")
        assert answer.startswith(b"HTTP/1.1 201 ")
        assert b"Connection: close" in answer
        writer.write(unkeyed)
        assert await _ends(reader) == b""
        writer.close()


@served
async def test_unread_body_closes_the_connection_after_the_response(api: Api) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", api.port)
    unkeyed = f"POST /v1/spaces/{api.space}/scopes HTTP/1.1\r\nHost: x\r\nContent-Length: {limits.BODY_BYTES}\r\n\r\n"
    writer.write(unkeyed.encode())
    answer = await reader.readuntil(b"}}")
    assert envelope(answer)["code"] == "UNAUTHENTICATED"
    writer.write(b" " * limits.BODY_BYTES)  # a client that sends it anyway gets the response, then EOF
    assert await _ends(reader) == b""
    writer.close()


@served
async def test_blank_line_after_a_body_does_not_start_the_header_timeout(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "HEAD_SECONDS", 0.1)
    reader, writer = await asyncio.open_connection("127.0.0.1", api.port)
    for _ in range(2):
        writer.write(post(api, "Content-Length: 2") + b"{}")
        assert (await reader.readuntil(b"}")).startswith(b"HTTP/1.1 201 ")
        writer.write(b"\r\n")
        await asyncio.sleep(0.3)  # longer than the header timeout
    writer.close()


@served
async def test_malformed_pipelined_chunk_gets_400_by_the_body_timeout(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_body, "BODY_SECONDS", 0.3)
    monkeypatch.setattr(limits, "LINGER_SECONDS", 0.05)
    reader, writer, connection = await _waiting(api, await api.run(), 1000)
    writer.write(post(api, "Transfer-Encoding: chunked") + b"2\r\n{")
    await eventually(lambda: connection._read_ahead._bytes > 0)
    writer.write(b"}zz\r\n")
    answers = await _ends(reader)
    assert re.findall(rb"HTTP/1.1 (\d+) ", answers) == [b"200", b"400"]
    assert b'"message":"body: ' in answers
    writer.close()


@served
async def test_read_ahead_is_bounded_during_a_long_poll(api: Api) -> None:
    run = await api.run()
    reader, writer, connection = await _waiting(api, run, 30000)
    large, count = 100_000, 3 * QUEUED
    writer.write((post(api, f"Content-Length: {large}") + b"{}".ljust(large)) * count)
    await eventually(lambda: connection.transport is not None and not connection.transport.is_reading())
    assert connection._read_ahead._bytes < 5 * limits.BODY_BYTES_FREE
    assert (await api.call("POST", f"/scopes/{run}/cancel")).status == 200  # this ends the long poll
    writer.write(b"GET /healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
    assert len(re.findall(rb"HTTP/1.1 201 ", await _ends(reader))) == count
    writer.close()


@served
async def test_read_ahead_stays_bounded_while_a_pipeline_advances(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    request = post(api, "Content-Length: 100000") + b"{}".ljust(100_000)
    data_received, first = Connection.data_received, api.replica.machine.index
    received = most_ahead = 0

    def count(connection: Connection, data: bytes) -> None:
        nonlocal received, most_ahead
        received += len(data)
        most_ahead = max(most_ahead, received - (api.replica.machine.index - first) * len(request))
        data_received(connection, data)

    monkeypatch.setattr(Connection, "data_received", count)
    answers = await api.wire(request * 3 * QUEUED + post(api, "Connection: close"))
    assert answers.count(b"HTTP/1.1 201 ") == 3 * QUEUED + 1
    assert 0 < most_ahead < 10 * limits.PIPELINED_BYTES  # a few socket reads; aiohttp alone queues 3.2 MB


@served
async def test_a_head_larger_than_the_read_ahead_is_served(api: Api) -> None:
    headers = "".join(f"H{number}: {'x' * 16_000}\r\n" for number in range(60))
    assert (await api.wire(post(api, f"{headers}Connection: close"))).startswith(b"HTTP/1.1 201 ")


@pytest.mark.usefixtures("large_page")
@served
async def test_finished_requests_are_not_kept_for_a_slow_reader(api: Api) -> None:
    """Each may have more than a megabyte of headers."""
    _, writer = await asyncio.open_connection("127.0.0.1", api.port, limit=1024)
    writer.write(b"GET /healthz HTTP/1.1\r\nHost: slow\r\n\r\n" * 5)
    writer.write(b"GET /openapi.json HTTP/1.1\r\nHost: slow\r\n\r\n" * 200)
    await eventually(lambda: api.server._http.slow_clients.bytes > 0)
    requests = [one for one in gc.get_objects() if type(one) is web.BaseRequest]
    assert sum(one.headers.get("Host") == "slow" for one in requests) == 1
    writer.close()


@served
async def test_headers_do_not_carry_over_to_the_next_request(api: Api) -> None:
    unkeyed = f"GET /v1/spaces/{api.space}/scopes HTTP/1.1\r\nHost: x\r\n\r\n".encode()
    keyed = post(api, "Idempotency-Key: first")
    answers = await api.wire(keyed + keyed + unkeyed + post(api, "Connection: close"))
    assert re.findall(rb"HTTP/1.1 (\d+) ", answers) == [b"201", b"201", b"401", b"201"]
    assert answers.count(b"Idempotency-Replayed") == answers.count(b"WWW-Authenticate") == 1


@pytest.mark.parametrize(
    "template",
    [
        "KEY\r\n\r\n",
        "GET /?key=KEY HTTP/x\r\n\r\n",
        "GET http://[KEY/ HTTP/1.1\r\nHost: x\r\n\r\n",
        "GET / HTTP/1.1\r\nHost: x\r\nAuthorization Bearer KEY\r\n\r\n",
        "GET / HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer KEY\x00\r\n\r\n",
        "POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nKEY\r\n",
    ],
    ids=range(6),
)
@served
async def test_a_key_in_malformed_http_reaches_no_response_or_log(
    api: Api, caplog: pytest.LogCaptureFixture, template: str
) -> None:
    caplog.set_level(logging.DEBUG)
    answer = await api.wire(template.replace("KEY", api.key).encode())
    assert envelope(answer)["code"] == "VALIDATION_FAILED"
    assert api.key not in answer.decode() + caplog.text


def test_aiohttp_logs_only_the_type_of_an_exception(caplog: pytest.LogCaptureFixture) -> None:
    logging.getLogger("runstate.http.aiohttp").error("failed", exc_info=ValueError("rsk_secret"))
    assert "failed (ValueError)" in caplog.text
    assert "rsk_secret" not in caplog.text


@pytest.mark.parametrize("path", ["/scopes", "/watch/stream"])
@served
async def test_a_closed_connection_is_freed_without_garbage_collection(api: Api, path: str) -> None:
    """A node never runs a full collection."""
    head = f"GET /v1/spaces/{api.space}{path} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {api.key}\r\n\r\n"
    others = set(api.server._http)
    gc.disable()
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", api.port)
        writer.write(head.encode())
        assert (await reader.readline()).startswith(b"HTTP/1.1 200 ")
        (identity,) = map(id, set(api.server._http) - others)
        writer.close()
        await eventually(lambda: not any(type(one) is Connection and id(one) == identity for one in gc.get_objects()))
    finally:
        gc.enable()
