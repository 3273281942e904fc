"""A request that an overloaded node sheds is sent again, within the call's timeout."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from typing import Any
from unittest.mock import AsyncMock

import pytest
from aiohttp import web

from chaos.harness.waiting import HANG_SECONDS
from runstate import AsyncRunstate, RateLimitError, RunstateError, TimeoutError, UnavailableError
from runstate._core.runtime import clock
from runstate._core.runtime.loop import private_loop, run_async
from runstate._core.session.batch import submit_many
from runstate._core.session.session import Space
from runstate._core.transport import retry_plan
from runstate._core.transport.http import HttpClient, Response
from runstate._core.transport.writes import Coalescer
from runstate.limits import acquire
from runstate.testing import Server
from tests.sdk.core.transport.test_coalescing import serving

pytestmark = pytest.mark.usefixtures("short_backoff")

SHED = {"error": {"code": "SERVICE_RATE_LIMITED", "message": "overloaded"}}


def shed(wait_ms: int = 1, *, full: bool = False) -> web.Response:
    response = web.json_response(SHED, status=429, headers={"Retry-After-Ms": str(wait_ms)})
    if full:
        response.force_close()
    return response


class Node:
    """Sends the given responses, and then succeeds."""

    def __init__(self, *responses: web.Response) -> None:
        self.responses = list(responses)
        self.requests: list[web.Request] = []
        self.arrivals: list[float] = []
        self.sizes: list[int] = []

    async def respond(self, request: web.Request) -> web.Response:
        operations = json.loads(await request.read() or "{}").get("operations", [None])
        self.requests.append(request)
        self.arrivals.append(clock.now())
        self.sizes.append(len(operations))
        if self.responses:
            return self.responses.pop(0)
        return web.json_response({"results": [{"status": 200, "body": {}} for _ in operations]})

    def header(self, name: str) -> list[str]:
        return [request.headers[name] for request in self.requests]


def write(space: Space) -> Awaitable[Any]:
    return space.request("POST", "/claims", {})


def run(nodes: Sequence[Node], work: Callable[[Space], Awaitable[Any]] = write, **options: Any) -> Any:
    """Return the result or the error of `work`."""

    async def attempt(space: Space) -> Any:
        try:
            return await asyncio.wait_for(work(space), HANG_SECONDS)
        except RunstateError as error:
            return error

    async def main() -> Any:
        async with AsyncExitStack() as stack:
            urls = [await stack.enter_async_context(serving(node.respond)) for node in nodes]
            async with AsyncRunstate(api_key="k", space_id="s", endpoints=urls, **options) as client:
                return await run_async(attempt(client._space))

    return asyncio.run(main())


def test_a_shed_write_is_resent_to_the_same_node_and_its_lease_starts_then() -> None:
    node, other = Node(shed(30)), Node()
    reply = run([node, other])
    assert node.header("X-Max-Queue-Ms") == ["1000", "2000"]
    assert node.header("Idempotency-Attempt") == ["1", "1"]
    assert len(set(node.header("Idempotency-Key"))) == 1
    assert node.arrivals[0] + 0.03 <= reply.sent_at <= node.arrivals[1]
    assert (reply.in_doubt, other.requests) == (False, [])


def test_the_queue_time_is_below_the_attempt_timeout_without_the_long_poll() -> None:
    node = Node()
    run([node], lambda space: space.request("GET", "/watch", long_poll_seconds=30), request_timeout_ms=1000)
    assert node.header("X-Max-Queue-Ms") == ["800"]


def test_a_lease_starts_at_an_unanswered_attempt_despite_a_later_429() -> None:
    node = Node(web.Response(status=503), shed())
    reply = run([node])
    assert (reply.sent_at <= node.arrivals[0], reply.in_doubt) == (True, True)
    assert node.header("Idempotency-Attempt") == ["1", "2", "2"]


def test_a_waiter_that_may_be_served_while_its_poll_is_shed_counts_its_lease_from_before() -> None:
    granted = web.json_response({"token": "t", "leaseExpiresAt": ""})
    node = Node(web.json_response({}, status=acquire.STILL_WAITING), shed(), granted)
    request = acquire.AcquireRequest("claim", "/claims", {"ttlSeconds": 60}, "CLAIM_HELD", lambda body: ("", ("k", 1)))
    got = run([node], lambda space: acquire.acquire(space, request, lease_seconds=30, wait=True, timeout_ms=30_000))
    assert got.lease.sent_at <= node.arrivals[1]


@pytest.mark.parametrize(("wait_ms", "options"), [(10_000, {"timeout": 9}), (1, {"retries": 0})])
def test_the_429_is_raised_if_no_retry_is_possible(wait_ms: int, options: dict[str, Any]) -> None:
    error = run([Node(shed(wait_ms))], **options)
    assert (type(error), error.code, error.retry_after_ms) == (RateLimitError, "SERVICE_RATE_LIMITED", wait_ms)


def test_the_outcome_stays_unknown_after_an_unanswered_attempt() -> None:
    error = run([Node(web.Response(status=503), shed(10_000))], timeout=9)
    assert (type(error), error.outcome_unknown) == (UnavailableError, True)


def test_a_waiting_call_does_not_divert_others_and_ends_when_the_client_closes() -> None:
    node, other = Node(shed(600_000)), Node()

    async def work(space: Space) -> None:
        waiting = asyncio.ensure_future(write(space))
        while not space.session.transport._coalescer._wakeups:
            await asyncio.sleep(0.001)
        await write(space)
        await space.session.transport.close()
        await waiting

    assert "closed during the request (nothing was changed)" in str(run([node, other], work, timeout="1h"))
    assert (len(node.requests), other.requests) == (2, [])


def test_a_node_at_its_connection_limit_is_left_for_another_at_once() -> None:
    full, other = Node(shed(600_000, full=True)), Node()
    assert run([full, other], timeout="1h").status == 200
    assert (len(full.requests), len(other.requests)) == (1, 1)


@pytest.mark.parametrize("whole", [False, True])
def test_shed_writes_are_retried_in_batches(whole: bool) -> None:
    items = web.json_response({"results": [{"status": 429, "body": SHED, "retryAfter": 0.05}] * 20})
    node = Node(shed(50) if whole else items)
    # The timeout exceeds a first attempt but not the doubled one, so each retry has a different time left.
    run([node], lambda space: asyncio.gather(*[write(space) for _ in range(20)]), timeout=18, request_timeout_ms=18_000)
    assert (node.sizes[0], sum(node.sizes[1:])) == (20, 20)
    assert len(node.sizes) <= 6, "the waits can end in more than one step of the grid"
    assert set(node.header("X-Max-Queue-Ms")[1:]) == {"2000"}


@pytest.mark.parametrize(
    ("work", "kind"),
    [
        (lambda space: space.request_with_backoff("POST", "/tasks", {}), TimeoutError),
        (lambda space: submit_many(space, "/tasks/submit-many", [{}]), RateLimitError),
    ],
)
def test_callers_with_their_own_backoff_share_one_timeout(
    work: Callable[[Space], Awaitable[Any]],
    kind: type[RunstateError],
    monkeypatch: pytest.MonkeyPatch,
    advance_loop: Callable[[float], None],
) -> None:
    """The second request starts late, and must not wait out a 429 that ends after the first one's timeout."""
    monkeypatch.setattr(retry_plan, "LAST_ATTEMPT_SECONDS", 0)
    monkeypatch.setattr(Coalescer, "sleep_until", None)
    monkeypatch.setattr("runstate._core.session.retry.BUSY_PAUSES", (25, 25))
    monkeypatch.setattr(private_loop(), "pause", AsyncMock(side_effect=advance_loop))
    backlog = web.json_response({"error": {"code": "BACKLOG_FULL", "message": "full"}}, status=409)
    error = run([Node(backlog, shed(20_000), shed(20_000))], work, timeout=40)
    assert type(error) is kind


@pytest.mark.parametrize("path", ["/wait", "/acquire", "/calls/begin"])
def test_a_decorator_waits_out_an_overload_only_within_its_own_timeout(
    memory_server: Server, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    rs, send = memory_server.client(), HttpClient.send
    limit, slots = rs.limit("x", max=9, per="day", timeout=15), rs.slots("y", max=9, timeout=15)
    call = {"/wait": limit(lambda: 1), "/acquire": slots(lambda: 1), "/calls/begin": slots(limit(lambda: 1))}[path]
    call()

    async def overloaded(http: HttpClient, method: str, url: str, target: str, *rest: Any) -> Response:
        if target.endswith(path):
            return Response(429, {"Retry-After": "18"}, json.dumps(SHED).encode())
        return await send(http, method, url, target, *rest)

    monkeypatch.setattr(HttpClient, "send", overloaded)
    monkeypatch.setattr(Coalescer, "sleep_until", None)
    with pytest.raises(RateLimitError):
        call()
