"""Server-Sent Events."""

from __future__ import annotations

import asyncio
import hashlib
import json
from typing import Any

import aiohttp
import msgspec
import pytest
from yarl import URL

from runstate_api.endpoints import event_stream
from runstate_statemachine.core.events import TRIM
from runstate_statemachine.schema.log_entry import encode_operation
from tests.api.dispatch.test_operations import eventually
from tests.api.support.server import Api, served


class Reader:
    """A minimal client for Server-Sent Events."""

    def __init__(self, api: Api, query: str = "", last: str | None = None) -> None:
        headers = {"Authorization": f"Bearer {api.key}"} | ({} if last is None else {"Last-Event-ID": last})
        url = URL(f"{api.url}/v1/spaces/{api.space}/watch/stream{query}", encoded=True)
        self._opening = api.session.get(url, headers=headers)
        self.response: aiohttp.ClientResponse
        self.last = ""

    async def __aenter__(self) -> Reader:
        self.response = await self._opening
        return self

    async def __aexit__(self, *_: object) -> None:
        self.response.close()

    async def block(self) -> dict[str, str]:
        """Return the fields of the next event, or {} at the end of the stream."""
        fields: dict[str, str] = {}
        async for line in self.response.content:
            text = line.decode().rstrip("\n")
            if not text:
                self.last = fields.get("id", self.last)
                return fields
            name, _, value = text.partition(": ")
            fields[name] = value
        return {}

    async def event(self) -> dict[str, Any]:
        while True:
            fields = await self.block()
            assert fields, "the stream ended"
            if "data" in fields:
                return {"event": fields["event"], **json.loads(fields["data"])}


@served
async def test_application_event_cannot_imitate_a_stream_error(api):
    run = (await api.call("POST", "/scopes", {}))["id"]
    async with Reader(api) as reader:
        await api.call("POST", "/events", {"scopeId": run, "type": "error", "payload": {"text": "\n\nevent: error"}})
        event = await reader.event()
    assert (event["event"], event["type"]) == ("application", "error")
    assert event["payload"] == {"data": {"text": "\n\nevent: error"}}


@served
async def test_events_come_as_they_happen(api: Api) -> None:
    async with Reader(api, "?types=scope.created") as reader:
        assert reader.response.headers["Content-Type"] == "text/event-stream"
        assert reader.response.headers["X-Request-Id"]
        assert reader.response.headers["X-Raft-Leader"] == api.url
        first = await api.run("one")
        event = await reader.event()
        assert (event["event"], event["type"], event["scopeId"]) == ("scope.created", "scope.created", first)
        assert reader.last == event["eventId"]
        await api.call("POST", f"/scopes/{first}/cancel")
        second = await api.run("two")
        assert (await reader.event())["scopeId"] == second


@served
async def test_stream_resumes_from_the_last_event_id_or_cursor(api: Api) -> None:
    async with Reader(api) as reader:
        await api.run("one")
        await reader.event()
        last = reader.last
    two, three = await api.run("two"), await api.run("three")
    async with Reader(api, "?types=scope.created", last) as reader:
        assert [(await reader.event())["scopeId"] for _ in range(2)] == [two, three]
    async with Reader(api, f"?cursor={last}&limit=1&types=scope.created") as reader:
        assert [(await reader.event())["scopeId"] for _ in range(2)] == [two, three]


@served
async def test_the_cursor_moves_while_nothing_matches(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_stream, "HEARTBEAT_SECONDS", 0.02)
    async with Reader(api, "?types=claim.acquired") as reader:
        first = (await reader.block())["id"]
        await api.run()
        ids = {(await reader.block())["id"] for _ in range(3)}
        assert max(ids) > first


@served
async def test_stream_fails_with_cursor_expired_when_events_are_purged(api: Api) -> None:
    """A gap is never silent, even for a client that stayed connected."""
    async with Reader(api) as reader:
        await reader.block()
        made = await api.operate("PATCH", f"/spaces/{api.space}", {"settings": {"eventCount": 1}})
        assert made.status == 200
        actor = hashlib.sha256(api.key.encode()).digest()
        create = msgspec.json.encode({"name": "many"})
        many = [encode_operation("scopes.create", api.space, actor, 0, None, create) for _ in range(2 * TRIM)]
        api.replica.apply(many)  # in one entry, so that the stream cannot have read any of them
        last = await reader.block()
        assert last["event"] == "error"
        assert json.loads(last["data"])["error"]["code"] == "CURSOR_EXPIRED"
        assert await reader.block() == {}


@served
async def test_invalid_request_is_rejected_before_streaming(api: Api) -> None:
    for query, status in (("?x=1", 400), ("?cursor=none", 400), ("?scopeId=none", 404), ("?limit=0", 400)):
        assert (await api.call("GET", f"/watch/stream{query}")).status == status
    assert (await api.call("GET", "/watch/stream", key="unknown")).status == 401
    assert (await api.call("GET", "/watch/stream", key=await api.make_key("work"))).status == 403
    assert (await api.call("GET", "/watch/stream?x=1", key="unknown")).status == 401


@served
async def test_head_returns_headers_without_streaming(api: Api) -> None:
    reply = await api.call("HEAD", "/watch/stream")
    assert (reply.status, reply.headers["Content-Type"]) == (200, "text/event-stream")


@served
async def test_a_key_that_is_revoked_ends_the_stream(api: Api) -> None:
    keys = (await api.operate("GET", f"/spaces/{api.space}/keys"))["keys"]
    async with Reader(api) as reader:
        other = await api.make_key()
        await api.operate("DELETE", f"/spaces/{api.space}/keys/{keys[0]['id']}")
        await api.call("PUT", "/runs/x", {}, key=other)
        event = await reader.event()
        assert (event["event"], event["error"]["code"]) == ("error", "UNAUTHENTICATED")
        assert await reader.block() == {}


@served
async def test_stream_ends_on_disconnect_and_on_shutdown(api: Api) -> None:
    async with Reader(api):
        await eventually(lambda: len(api.server._registry) == 1)
    await eventually(lambda: api.server.handler.in_flight == 0)
    async with Reader(api) as reader:
        await eventually(lambda: len(api.server._registry) == 1)
        stopping = asyncio.create_task(api.server.stop(5.0))
        while await reader.block():
            pass
        await stopping


@served
async def test_a_reader_of_http_1_0_gets_no_chunks(api: Api) -> None:
    head = f"GET /v1/spaces/{api.space}/watch/stream HTTP/1.0\r\nAuthorization: Bearer {api.key}\r\n\r\n"
    reader, writer = await asyncio.open_connection("127.0.0.1", api.port)
    writer.write(head.encode())
    assert b"Transfer-Encoding" not in await reader.readuntil(b"\r\n\r\n")
    assert (await reader.readline()).startswith(b": up to here")
    writer.close()
