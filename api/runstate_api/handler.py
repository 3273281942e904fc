"""The top-level request handler: route, authenticate, read the body, call the endpoint, render and count.

Every failure becomes the JSON error envelope here. The handler does not authorize or validate requests itself. The
endpoints do that, in the order of checks that the API guarantees.
"""

import asyncio
import logging
import secrets
from itertools import count
from time import perf_counter

from aiohttp import HttpVersion10, StreamReader, web

from runstate_api.auth.authentication import Authenticator
from runstate_api.auth.rate_limits import RateLimiter
from runstate_api.core.counters import HttpCounters
from runstate_api.core.error_mapping import detach, to_api_error
from runstate_api.core.limits import LEADER_WAIT_SECONDS
from runstate_api.core.replica import Replica
from runstate_api.dispatch.admission_control import AdmissionControl
from runstate_api.dispatch.body_guard import BodyGuard
from runstate_api.dispatch.not_found import NotFoundHandler
from runstate_api.http.body import BodyBudget, encoding_error, read_body
from runstate_api.http.connection import Connection
from runstate_api.http.endpoint import Endpoint, NoResponse
from runstate_api.http.request import Call
from runstate_api.http.response import RenderedResponse, Responder
from runstate_api.http.router import Router
from runstate_api.http.streaming import StreamedResponse
from runstate_api.http.urls import segments, split_target
from runstate_api.longpoll.leader_watch import LeaderWatch
from runstate_statemachine.core.declarations import QUERIES, Access
from runstate_statemachine.machine import Outcome
from runstate_statemachine.schema.errors import ApiError

_log = logging.getLogger("runstate.http")


class RequestHandler:
    """Handles every request of one server.

    Attributes:
        draining: The server is shutting down, so each response closes its connection.
        in_flight: The number of requests without a response yet.
        body_budget: The memory held by large request bodies.
    """

    def __init__(
        self,
        replica: Replica,
        router: Router,
        not_found: NotFoundHandler,
        authenticator: Authenticator,
        rate_limiter: RateLimiter,
        guard: BodyGuard,
        admission: AdmissionControl,
        responder: Responder,
        counters: HttpCounters,
        body_budget: BodyBudget,
    ) -> None:
        self._replica = replica
        self._router = router
        self._not_found = not_found
        self._authenticator = authenticator
        self._rate_limiter = rate_limiter
        self._guard = guard
        self._admission = admission
        self._responder = responder
        self._counters = counters
        self._leader_watch = LeaderWatch(replica)
        self._routine_polls = {name for name, declared in QUERIES.items() if declared.routine and declared.settled}
        self._prefix = f"req_{secrets.token_hex(5)}"
        self._numbers = count(1)
        self._now = asyncio.get_running_loop().time
        self.draining = False
        self.in_flight = 0
        self.body_budget = body_budget
        self._idle: asyncio.Future[None] | None = None

    def request_id(self) -> str:
        """Return a new request ID that is unique across the cluster."""
        return f"{self._prefix}{next(self._numbers):07x}"

    async def handle(
        self, connection: Connection, request: web.BaseRequest, body: bytes | None
    ) -> RenderedResponse | web.StreamResponse | None:
        """Return the response to a request, or None if the connection must close without one.

        body: None if it has not arrived completely. A small body usually arrives with the headers.
        """
        started, begun = self._now(), perf_counter()
        headers = request.headers
        path, query = split_target(request.raw_path)
        call = Call(
            self.request_id(),
            request.method,
            path,
            query,
            headers.get("Idempotency-Key"),
            connection,
            started,
            started + LEADER_WAIT_SECONDS,
        )
        call.request, call.arrival_index = request, self._replica.machine.index
        if (attempt := headers.get("Idempotency-Attempt")) is not None:
            call.set_attempt(attempt)
        if (queue_ms := headers.get("X-Max-Queue-Ms")) is not None:
            call.set_queue_limit(queue_ms)
        if (wait_ms := headers.get("X-Max-Wait-Ms")) is not None:
            call.set_wait_limit(wait_ms)
        # aiohttp passes the last trailer of a chunked body to the next request as a header, such as an API key.
        last = not request.keep_alive or "Transfer-Encoding" in headers or request.version <= HttpVersion10
        keep_alive = not (last or self.draining)
        endpoint = self._find(call)
        if (requirement := headers.get("X-Require-Leader")) is not None:
            is_batch = endpoint.name == "batch"  # which checks the keys of its operations
            call.set_leader_requirement(requirement, needs_key=not (is_batch or endpoint.name in QUERIES))
        connection.set_optional(endpoint.name in self._routine_polls)
        code = ""
        self.in_flight += 1
        try:
            if endpoint.access is not None:
                call.actor = self._authenticator.actor(headers.get("Authorization"))
            if body is not None:
                call.body = body
            else:
                keep_alive = await self._read_body(call, request.content) and keep_alive
                call.deadline = self._now() + LEADER_WAIT_SECONDS  # a body may take longer than that to arrive
            if "Content-Encoding" in headers:
                call.invalid = call.invalid or encoding_error(headers["Content-Encoding"], call.body)
            self._rate_limiter.admit(call, endpoint)
            if call.body and endpoint.access is not None:
                await self._guard.admit(call, endpoint.access)
            if not self._admission.try_admit(endpoint):
                await self._admission.wait(call, endpoint, connection, call)
            result = await (
                self._leader_watch.handle(endpoint, call) if call.requires_leader else endpoint.handle(call)
            )
            if isinstance(result, Outcome):
                code = result.code
                self._rate_limiter.charge_items(call, endpoint, result)
            elif isinstance(result, StreamedResponse):
                self._count(endpoint, result.response.status, code, call, begun)
                return result.response
            response = self._responder.render(call.id, result, keep_alive=keep_alive, with_body=call.method != "HEAD")
        except Exception as error:
            if isinstance(error, NoResponse | ConnectionError) or connection.lost:
                detach(error)
                self._count_no_response(connection)
                return None
            api_error = to_api_error(error, call.id)
            code = api_error.error.code
            keep_alive = keep_alive and request.content.is_eof()  # an unread body would delay the next request
            if call.requires_leader and not self._replica.ready:
                keep_alive = False  # a TCP load balancer chooses another node only for a new connection
            response = self._responder.render_error(
                call.id, api_error, call.read_index, keep_alive=keep_alive, with_body=call.method != "HEAD"
            )
        finally:
            self.in_flight -= 1
            call.invalid = None  # its traceback refers to the call
            if call.held_bytes:
                self.body_budget.release(call.held_bytes)
            if self._idle is not None and not self.in_flight and not self._idle.done():
                self._idle.set_result(None)
        self._count(endpoint, response.status, code, call, begun)
        return None if call.streaming else response

    async def wait_idle(self, seconds: float) -> None:
        """Wait up to `seconds` until no request is in flight."""
        if self.in_flight:
            self._idle = asyncio.get_running_loop().create_future()
            await asyncio.wait((self._idle,), timeout=seconds)

    async def _read_body(self, call: Call, content: StreamReader) -> bool:
        """Read the body and return whether it is complete. An error is stored for the endpoint to raise."""
        try:
            call.body = await read_body(call, content, self.body_budget)
        except ApiError as invalid:
            call.invalid = call.invalid or invalid
            return False
        return True

    def _find(self, call: Call) -> Endpoint:
        try:
            parts = segments(call.path)
        except ApiError as invalid:
            call.invalid = invalid
            parts = call.path.split("/")[1:]
        found = self._router.match(call.method, parts)
        if found is None and call.method == "HEAD":
            found = self._router.match("GET", parts)
        if found is None:
            return self._not_found.endpoint(call, parts)
        endpoint, values = found
        if endpoint.access is Access.SPACE:
            call.space, *call.values = values
        else:
            call.values = values
        return endpoint

    def _count_no_response(self, connection: Connection) -> None:
        if connection.lost:
            self._counters.disconnected += 1
        else:
            self._counters.no_response += 1

    def _count(self, endpoint: Endpoint, status: int, code: str, call: Call, begun: float) -> None:
        self._counters.requests[endpoint.name, status, code] += 1
        if not call.waited:
            # The loop's clock is too coarse: it has millisecond resolution and is frozen within an iteration.
            self._counters.seconds[endpoint.name].observe(perf_counter() - begun)
        if _log.isEnabledFor(logging.DEBUG):
            milliseconds, extra = 1000 * (perf_counter() - begun), {"request_id": call.id}
            _log.debug("%s: %s in %.1f ms", endpoint.name, f"{status} {code}".rstrip(), milliseconds, extra=extra)
