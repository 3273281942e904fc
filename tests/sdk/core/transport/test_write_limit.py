"""A client limits its new writes in flight."""

import asyncio
from collections.abc import Callable
from typing import Any
from unittest.mock import AsyncMock

import pytest
from aiohttp import web

from runstate import UnavailableError
from runstate._core.session.background_retry import create_or_undo
from runstate._core.session.session import Space
from runstate._core.transport import writes
from tests.sdk.core.transport.test_overload import Node, run
from tests.sdk.support.fixtures import cases


@pytest.fixture(autouse=True)
def one_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writes, "WRITES_MAX", 1)


class SlowNode(Node):
    """Calls `pass_time` before each response."""

    def __init__(self, pass_time: Callable[[], None] = lambda: None) -> None:
        super().__init__()
        self.pass_time = pass_time

    async def respond(self, request: web.Request) -> web.Response:
        response = await super().respond(request)
        self.pass_time()
        return response


class SilentNode(SlowNode):
    """Keeps each request until the client disconnects."""

    async def respond(self, request: web.Request) -> web.Response:
        response = await super().respond(request)
        while request.transport is not None:
            await asyncio.sleep(0.005)
        return response


def post(space: Space, *paths: str) -> asyncio.Future[list[Any]]:
    return asyncio.gather(*[space.request("POST", path, {}) for path in paths], return_exceptions=True)


def test_only_new_work_is_limited() -> None:
    for path, kind in cases("writes", "kinds"):
        assert writes.new_work_kind(f"/v1/spaces/s{path}") == kind, path


def test_each_kind_is_fifo_and_the_kinds_take_turns() -> None:
    node = Node()
    run([node], lambda space: post(space, "/runs/a", "/runs/b", "/runs/c", "/runs/d", "/events"))
    assert [request.url.name for request in node.requests] == ["a", "b", "events", "c", "d"]


def test_the_timeout_and_the_lease_start_when_a_write_is_sent(advance_loop: Callable[[float], None]) -> None:
    node = SlowNode(lambda: advance_loop(2))
    replies = run([node], lambda space: post(space, *["/claims"] * 12), timeout=20)
    assert [reply.status for reply in replies] == [200] * 12
    assert node.arrivals[-2] < replies[-1].sent_at <= node.arrivals[-1]


def test_a_full_backlog_is_retried_after_a_long_wait(advance_loop: Callable[[float], None]) -> None:
    full = web.json_response({"error": {"code": "BACKLOG_FULL"}}, status=429, headers={"Retry-After-Ms": "1"})

    async def work(space: Space) -> int:
        transport = space.session.transport
        await transport.request("GET", "/v1/whoami")  # or the clock would jump during the level check
        await transport._writes.acquire("tasks")
        asyncio.get_running_loop().call_later(24, transport._writes.release)
        asyncio.get_running_loop().call_soon(advance_loop, 24)
        return (await space.request_with_backoff("POST", "/tasks")).status

    assert run([Node(full)], work, timeout=20) == 200


def test_releases_long_polls_and_replays_need_no_slot() -> None:
    async def work(space: Space) -> None:
        await space.session.transport._writes.acquire("tasks")
        await space.request("POST", "/claims/k/release", {})
        await space.request("POST", "/claims", {}, long_poll_seconds=1)
        space.session.transport.keys.note_unanswered("key")
        await space.request("POST", "/claims", {}, idempotency_key="key")

    assert run([Node()], work) is None


def test_in_an_outage_waiting_writes_fail_unsent(advance_loop: Callable[[float], None]) -> None:
    node = SilentNode(lambda: advance_loop(21))
    errors = run([node], lambda space: post(space, *["/tasks"] * 4), timeout=20)
    assert all("was not sent" in error.message and not error.outcome_unknown for error in errors[1:])
    assert len(set(node.header("Idempotency-Key"))) == 1


@pytest.mark.parametrize("at_its_turn", [False, True])
def test_a_cancelled_write_is_neither_sent_nor_undone_and_keeps_no_slot(at_its_turn: bool) -> None:
    async def work(space: Space) -> None:
        limit = space.session.transport._writes
        await limit.acquire("tasks")
        call = asyncio.create_task(create_or_undo(space, "/timers", {}, AsyncMock()))
        await asyncio.sleep(0)
        if not at_its_turn:
            call.cancel()
        limit.release()
        call.cancel()
        await post(space, "/tasks")

    node = Node()
    run([node], work)
    assert [request.url.name for request in node.requests] == ["tasks"]


def test_closing_the_client_fails_waiting_writes() -> None:
    node = SilentNode()

    async def work(space: Space) -> list[Any]:
        calls = post(space, *["/tasks"] * 3)
        while not node.requests:
            await asyncio.sleep(0.005)
        await space.session.transport.close()
        return await calls

    assert [(type(e), e.outcome_unknown) for e in run([node], work)[1:]] == [(UnavailableError, False)] * 2
    assert len(node.requests) == 1
