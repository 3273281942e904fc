"""Rejecting a body is cheap, and only authenticated callers have theirs parsed."""

from __future__ import annotations

import asyncio
import cProfile
from typing import Any

import pytest

from runstate_api.dispatch import batch
from runstate_api.endpoints import admin
from runstate_api.validation import decoders, error_messages
from tests.api.support.server import Api, served

TASK = b'{"scopeId":"x","mailboxId":"x","taskKey":"k","input":%b}'
BAD = {
    "NaN": (TASK % (b"[" + b"[0]," * 250_000 + b"NaN]"), "body: has NaN at byte 1000054"),
    "nested NaN": (TASK % (b"[" * 600 + b"NaN" + b"]" * 600), "input: has NaN"),
    "nesting": (TASK % (b"[" * 500_000 + b"]" * 500_000), "body: is nested"),
    "escapes": (TASK % (b'"' + rb"\/" * 190_000 + b'"'), "input: exceeds"),
    "number": (TASK % (b"9" * 1_000_000), "input: exceeds"),
    "unknown field": (b'{"' + b" - at `$" * 120_000 + b'":1}', "body: Object contains unknown field"),
    "invalid UTF-8": (b'{"taskKey":"\xff"}', "body: is not UTF-8"),
}


@pytest.fixture
def parsed(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    bodies: list[bytes] = []

    def decode_body(decode: Any, body: bytes, bounds: Any) -> Any:
        bodies.append(body)
        return error_messages.decode_body(decode, body, bounds)

    for module in (admin, batch, decoders):
        monkeypatch.setattr(module, "decode_body", decode_body)
    return bodies


@served
async def test_no_route_parses_a_body_before_authentication(api: Api, parsed: list[bytes]) -> None:
    foreign = await api.make_key("work", space=await api.make_space())
    parsed.clear()
    for endpoint in api.server.endpoints:
        if endpoint.method != "GET":
            path = endpoint.template.replace("{", "").replace("}", "")
            for key, status in (("wrong", 401), (foreign, 403)):
                assert (await api.request(endpoint.method, path, b"{", key=key)).status == status, path
    assert not parsed


@pytest.mark.parametrize("kind", BAD)
@served
async def test_a_bad_body_is_parsed_once_with_few_python_calls(api: Api, parsed: list[bytes], kind: str) -> None:
    body, message = BAD[kind]
    parsed.clear()
    with cProfile.Profile() as profile:
        reply = await api.call("POST", "/tasks", body)
    assert (reply.status, len(parsed)) == (400, 1)
    assert reply.error["message"].startswith(message)
    assert len(reply.content) < 500
    assert sum(entry.callcount for entry in profile.getstats()) < 20_000


@pytest.mark.parametrize("batched", [False, True])
@served
async def test_the_event_loop_runs_between_large_bodies(api: Api, parsed: list[bytes], batched: bool) -> None:
    body = {"unknown": "x" * 40_000}
    items = [{"method": "POST", "path": "/tasks", "body": body}] * 20
    calls = [("/batch", {"operations": items})] if batched else [("/tasks", body)] * 20
    replies = asyncio.gather(*[api.call("POST", *call) for call in calls])
    per_iteration = []
    while not replies.done():
        parsed.clear()
        await asyncio.sleep(0)
        per_iteration.append(len(parsed))
    assert sum(per_iteration) == 20 + batched
    assert max(per_iteration) <= 3
