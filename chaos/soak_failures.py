"""Requests that wait, fail or are abandoned. These paths are the likeliest to leave a reference cycle in a node.

Each connection pauses before each write, so that its objects outlive a collection of the young generation.
"""

from __future__ import annotations

import asyncio
import json
import socket
import ssl
import struct
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit
from uuid import uuid4

from chaos.harness.http import call

PAUSE_SECONDS = 0.25
RESPONSE_SECONDS = 15.0
_HOLDER = {"holder": "failures", "holderSession": "failures", "leaseSeconds": 600}
_RESET = struct.pack("ii", 1, 0)  # SO_LINGER with no time


@dataclass(frozen=True)
class Case:
    """What a client sends on one connection. It disconnects after the `status` line, or at once if that is None."""

    name: str
    status: int | None
    parts: Sequence[bytes]


def failure_cases(url: str, space_id: str, key: str) -> list[Case]:
    """Create a run, a held claim and an empty queue in the space, and return the cases that use them."""
    prefix = f"/v1/spaces/{space_id}"
    scope = call(url, "PUT", f"{prefix}/runs/failures", {}, key=key).body["id"]
    queue = call(url, "PUT", f"{prefix}/mailboxes/by-name/empty", {}, key=key).body["id"]
    receive = {**_HOLDER, "scopeId": scope}
    claim = receive | {"key": uuid4().hex}
    call(url, "POST", f"{prefix}/claims", claim, key=key)
    cursor = call(url, "GET", f"{prefix}/watch?waitSeconds=0", key=key).body["nextCursor"]

    def request(method: str, path: str, body: object = b"", *headers: str, length: int | None = None) -> bytes:
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        if "Transfer-Encoding: chunked" not in headers:
            headers += (f"Content-Length: {length or len(data)}",)
        lines = (f"{method} {prefix}{path} HTTP/1.1", "Host: x", f"Authorization: Bearer {key}", *headers)
        return "\r\n".join((*lines, "", "")).encode() + data

    def polls(wait_ms: int) -> Iterator[tuple[str, int, bytes]]:
        yield "claim", 409, request("POST", "/claims", claim | {"waitMs": wait_ms})
        yield "receive", 204, request("POST", f"/mailboxes/{queue}/recv", receive | {"waitMs": wait_ms})
        yield "watch", 200, request("GET", f"/watch?cursor={cursor}&types=timer.fired&waitSeconds={wait_ms // 1000}")

    read, poll = request("GET", "/scopes"), next(polls(20_000))[2]
    items: list[object] = [
        {"method": "POST", "path": path, "body": {}} for path in ("/claims", "/nowhere", "/%ff", "/batch")
    ]
    items += [{"method": "POST", "path": "/claims", "body": claim}]
    chunked = request("POST", "/claims", b"1\r\n{\r\n", "Transfer-Encoding: chunked")
    too_long = request("POST", "/claims", b"{", length=2 << 20)
    openapi = b"GET /openapi.json HTTP/1.1\r\nHost: x\r\n\r\n"
    return [
        *(Case(f"{name} that times out", status, [sent]) for name, status, sent in polls(1000)),
        *(Case(f"abandoned {name}", None, [sent]) for name, _, sent in polls(20_000)),
        Case("event stream", 200, [request("GET", "/watch/stream")]),
        Case("stream with a bad cursor", 400, [request("GET", "/watch/stream?cursor=x")]),
        Case("no request", None, []),
        Case("wrong key", 401, [read.replace(key.encode(), b"rsk_wrong")]),
        Case("wrong key and bad path", 401, [request("GET", "/%ff").replace(key.encode(), b"rsk_wrong")]),
        Case("wrong key and long body", 401, [too_long.replace(key.encode(), b"rsk_wrong")]),
        Case("operator's path", 403, [read.replace(f"{prefix}/scopes".encode(), b"/admin/v1/cluster")]),
        Case("unknown path", 404, [request("GET", "/nowhere")]),
        Case("stale token", 409, [request("POST", "/grants/1/release", {"token": "x"})]),
        Case("wrong method", 405, [request("DELETE", "/claims")]),
        Case("bad path", 400, [request("POST", "/claims/%ff/renew", {})]),
        Case("bad query", 400, [request("GET", "/events?limit=x")]),
        Case("bad JSON", 400, [request("POST", "/claims", b"{")]),
        Case("bad field", 400, [request("POST", "/claims", claim | {"key": 7})]),
        Case("bad encoding", 415, [request("POST", "/claims", b"x", "Content-Encoding: gzip")]),
        Case("failed batch items", 200, [request("POST", "/batch", {"operations": items})]),
        Case("bad batch", 400, [request("POST", "/batch", {"operations": 7})]),
        Case("long body", 400, [too_long, b"x" * 1000]),
        Case("long chunked body", 400, [chunked, b"100001\r\n" + b"x" * 0x100001]),
        Case("not HTTP", 400, [b"GARBAGE\r\n\r\n"]),
        Case("bad host", 400, [b"GET http://xn--a/ HTTP/1.1\r\nHost: x\r\n\r\n"]),
        Case("long header", 400, [request("GET", "/scopes", b"", "X: " + "x" * 20_000)]),
        Case("upgrade", 200, [request("GET", "/scopes", b"", "Connection: Upgrade", "Upgrade: websocket") + b"?\r\n"]),
        Case("abandoned headers", None, [read[:40]]),
        Case("abandoned body", None, [request("POST", "/claims", b"{", length=100)]),
        Case("abandoned pipeline", None, [poll + read + read]),
        Case("abandoned pipelined body", None, [poll + request("POST", "/claims", claim)]),
        Case("abandoned pipelined garbage", None, [poll, b"GARBAGE\r\n\r\n"]),
        Case("unread responses", 200, [openapi * 20]),
        Case("metrics", 200, [b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n"]),
    ]


def send_failures(options: dict[str, Any], seconds: float) -> tuple[int, list[str]]:
    """Send the cases to each node at least once. Return the number of connections and the unexpected responses."""
    until, connections = time.monotonic() + seconds, 0
    problems: list[str] = []
    while not connections or (time.monotonic() < until and not problems):
        for url in options["endpoints"]:
            cases = failure_cases(url, options["space_id"], options["api_key"])
            problems += asyncio.run(send_cases(url, cases))
            connections += 2 * len(cases)
    return connections, problems


async def send_cases(url: str, cases: Sequence[Case]) -> list[str]:
    """Send each case twice, ending once with a close and once with a reset. Return the unexpected responses."""
    found = await asyncio.gather(*(_send(url, case, reset=reset) for case in cases for reset in (False, True)))
    return [problem for problem in found if problem]


async def _send(url: str, case: Case, *, reset: bool) -> str | None:
    address = urlsplit(url)
    context = ssl.create_default_context() if address.scheme == "https" else None
    reader, writer = await asyncio.open_connection(address.hostname, address.port, ssl=context)
    try:
        for part in case.parts:
            await asyncio.sleep(PAUSE_SECONDS)
            writer.write(part)
        line = b"" if case.status is None else await asyncio.wait_for(reader.readline(), RESPONSE_SECONDS)
        await asyncio.sleep(PAUSE_SECONDS)
    except OSError as error:
        return f"{case.name}: {error!r}"
    finally:
        if reset and not writer.is_closing():
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            writer.transport.abort()
        writer.close()
        with suppress(OSError):
            await writer.wait_closed()
    if case.status is None or line.startswith(b"HTTP/1.1 %d " % case.status):
        return None
    return f"{case.name}: expected {case.status}, found {line!r}"
