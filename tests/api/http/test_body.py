"""Reading request bodies within the limits on size, time and memory."""

from __future__ import annotations

import asyncio
import gzip
import zlib

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS
from runstate_api.core.limits import BODY_BYTES, BODY_BYTES_FREE
from runstate_api.http import body as http_body
from runstate_api.http.body import BodyBudget
from runstate_statemachine.schema.errors import ApiError
from tests.api.support.server import Api, served


@served
async def test_body_size_is_limited(api: Api) -> None:
    padded = b'{"name":"x"' + b" " * (BODY_BYTES - 12) + b"}"
    assert len(padded) == BODY_BYTES
    assert (await api.call("POST", "/scopes", padded)).status == 201
    for body in (padded + b" ", b"[" * (4 * BODY_BYTES)):
        reply = await api.call("POST", "/scopes", body)
        assert (reply.status, reply.code) == (400, "VALIDATION_FAILED")
        assert reply.error["message"] == "body exceeds 1048576 bytes"


@served
async def test_a_compressed_body_gets_415_and_a_mislabelled_plain_one_is_served(api: Api) -> None:
    plain = b'{"name":"x"}'
    for encoding, body in (("gzip", gzip.compress(plain)), ("deflate", zlib.compress(plain))):
        for call, path in ((api.call, "/scopes"), (api.call, "/batch"), (api.operate, "/spaces")):
            reply = await call("POST", path, body, headers={"Content-Encoding": encoding})
            assert (reply.status, reply.code) == (415, "UNSUPPORTED_MEDIA_TYPE")
    assert (await api.call("POST", "/scopes", plain, headers={"Content-Encoding": "UTF8"})).status == 201
    assert (await api.call("POST", "/scopes", b"[", headers={"Content-Encoding": "identity"})).status == 400


@served
async def test_chunked_body_has_the_same_limit(api: Api) -> None:
    async def chunks(size: int) -> bytes:
        head = f"POST /v1/spaces/{api.space}/scopes HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {api.key}\r\n"
        head += "Connection: close\r\nTransfer-Encoding: chunked\r\n\r\n"
        body = b'{"name":"x"' + b" " * (size - 12) + b"}"
        parts = [body[at : at + 50_000] for at in range(0, size, 50_000)]
        return await api.wire(
            head.encode() + b"".join(b"%x\r\n%b\r\n" % (len(part), part) for part in parts) + b"0\r\n\r\n"
        )

    assert (await chunks(BODY_BYTES)).startswith(b"HTTP/1.1 201 ")
    answer = await chunks(BODY_BYTES + 1)
    assert answer.startswith(b"HTTP/1.1 400 ")
    assert b"body exceeds 1048576 bytes" in answer


@served
async def test_expect_header_gets_100_continue(api: Api) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", api.port)
    head = f"POST /v1/spaces/{api.space}/scopes HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {api.key}\r\n"
    writer.write(f"{head}Content-Length: 2\r\nExpect: 100-continue\r\n\r\n".encode())
    assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
    writer.write(b"{}")
    assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 201 ")
    writer.close()
    await writer.wait_closed()


@served
async def test_expect_header_with_an_oversized_body_is_rejected_at_once(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runstate_api.core.limits.LINGER_SECONDS", 0.05)
    head = f"POST /v1/spaces/{api.space}/scopes HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {api.key}\r\n"
    answer = await api.wire(f"{head}Content-Length: 9999999\r\nExpect: 100-continue\r\n\r\n".encode())
    assert answer.startswith(b"HTTP/1.1 400 ")
    assert b"body exceeds 1048576 bytes" in answer


@served
async def test_incomplete_body_times_out(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_body, "BODY_SECONDS", 0.05)
    monkeypatch.setattr("runstate_api.core.limits.LINGER_SECONDS", 0.05)
    head = f"POST /v1/spaces/{api.space}/scopes HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {api.key}\r\n"
    answer = await api.wire(f"{head}Content-Length: 100\r\n\r\n{{".encode())
    assert answer.startswith(b"HTTP/1.1 400 ")
    assert b"body: not received within 0.05 s" in answer


def test_the_budget_for_large_bodies_shrinks_with_free_memory() -> None:
    free = [64 * BODY_BYTES]
    budget = BodyBudget(free_memory=lambda: free[0])
    budget.acquire(8 * BODY_BYTES)
    with pytest.raises(ApiError, match=f"maximum of {8 * BODY_BYTES} bytes"):
        budget.acquire(1)
    budget.release(8 * BODY_BYTES)
    free[0] = -1
    budget.acquire(BODY_BYTES)  # results can always be delivered


@served
async def test_large_bodies_share_a_memory_budget(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise any client, even without a key, could make the node hold 1 MiB per connection."""
    handler = api.server.handler
    monkeypatch.setattr(handler, "body_budget", BodyBudget(2 * BODY_BYTES))
    head = f"POST /v1/spaces/{api.space}/scopes HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {api.key}\r\n"
    padded = b'{"name":"x"' + b" " * (BODY_BYTES - 12) + b"}"
    slow = []
    for _ in range(2):
        reader, writer = await asyncio.open_connection("127.0.0.1", api.port)
        writer.write(f"{head}Content-Length: {BODY_BYTES}\r\n\r\n".encode() + padded[:-1])
        slow.append((reader, writer))
    async with asyncio.timeout(BEFORE_EXPIRY_SECONDS):
        while handler.body_budget.bytes < 2 * BODY_BYTES - 2:
            await asyncio.sleep(0)
    reply = await api.call("POST", "/scopes", padded)
    assert (reply.status, reply.code) == (429, "SERVICE_RATE_LIMITED")
    assert "Retry-After" in reply.headers
    assert (await api.call("POST", "/scopes", padded[: BODY_BYTES_FREE - 1] + b"}")).status == 201
    slow[0][1].write(padded[-1:])
    assert (await slow[0][0].readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 201 ")
    slow[1][1].transport.abort()  # a disconnect also releases the memory
    async with asyncio.timeout(BEFORE_EXPIRY_SECONDS):
        while handler.body_budget.bytes:
            await asyncio.sleep(0)
    assert (await api.call("POST", "/scopes", padded)).status == 201
    assert handler.body_budget.bytes == 0
    slow[0][1].close()
