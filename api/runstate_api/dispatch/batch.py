"""Run many operations of a space in one request, each with its own checks and outcome.

The operations are proposed in order and land in few log entries, but a batch is not atomic: one may fail and the
next succeed. Batches save round trips, above all for renewing many leases.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Annotated, Any, TypeVar

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from runstate_api.auth.authorization import Authorizer
from runstate_api.auth.rate_limits import RateLimiter
from runstate_api.core.counters import HttpCounters
from runstate_api.core.error_mapping import to_api_error
from runstate_api.core.limits import BATCH_OPERATIONS, PARSE_BYTES
from runstate_api.core.replica import Replica
from runstate_api.dispatch.admission_control import AdmissionControl
from runstate_api.dispatch.arrival import check_arrival
from runstate_api.dispatch.body_guard import BodyGuard
from runstate_api.dispatch.not_found import NotFoundHandler, placeholder_query
from runstate_api.dispatch.operations import OperationEndpoint
from runstate_api.http.endpoint import Endpoint, NoResponse
from runstate_api.http.node_endpoint import NodeEndpoint
from runstate_api.http.request import Call
from runstate_api.http.response import retry_after_seconds, with_request_id
from runstate_api.http.router import PREFIXES, Router
from runstate_api.http.urls import segments, split_target
from runstate_api.validation.error_messages import bounds, decode_body
from runstate_statemachine.core.declarations import Access
from runstate_statemachine.machine import Outcome, error_outcome
from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.log_entry import UNNUMBERED

T = TypeVar("T")


class BatchItem(msgspec.Struct, frozen=True, rename="camel", forbid_unknown_fields=True):
    """One operation of a batch.

    Attributes:
        path: A path relative to the space, such as `/claims/KEY/renew`, or the full path.
        idempotencyKey: The equivalent of the Idempotency-Key header.
    """

    method: str
    path: Annotated[str, Meta(max_length=16_384)]
    body: Raw | UnsetType = UNSET
    idempotency_key: str | None = None


class Batch(msgspec.Struct, frozen=True, rename="camel", forbid_unknown_fields=True):
    operations: Annotated[list[BatchItem], Meta(max_length=BATCH_OPERATIONS)]


class BatchResult(msgspec.Struct, frozen=True, rename="camel"):
    """The result of one operation of a batch.

    Attributes:
        body: The response body or error envelope, or null if there is none.
        index: The index of the log entry that decided the outcome.
        position: The operation's position in that entry.
        replayed: The equivalent of the Idempotency-Replayed header.
        retryAfter: The exact wait of the Retry-After-Ms header, in seconds.
    """

    status: int
    body: Raw
    index: int
    position: int
    replayed: bool | UnsetType = UNSET
    retry_after: float | UnsetType = UNSET


class BatchResults(msgspec.Struct, frozen=True, rename="camel"):
    results: list[BatchResult]


class BatchEndpoint:
    def __init__(self, replica: Replica, guard: BodyGuard, admission: AdmissionControl, counters: HttpCounters) -> None:
        self._replica = replica
        self._guard = guard
        self._admission = admission
        self._authorizer = Authorizer(replica)
        self._counters = counters
        self._decode = msgspec.json.Decoder(Batch).decode
        self._bounds = bounds(Batch)
        self._router: Router
        self._not_found: NotFoundHandler
        self._rate_limiter: RateLimiter

    def bind(self, router: Router, not_found: NotFoundHandler, rate_limiter: RateLimiter) -> None:
        """Supply the collaborators that can be built only after this endpoint, because they list all endpoints."""
        self._router, self._not_found, self._rate_limiter = router, not_found, rate_limiter

    def endpoint(self) -> NodeEndpoint:
        return NodeEndpoint(
            "batch",
            "POST",
            PREFIXES[Access.SPACE] + "/batch",
            Access.SPACE,
            "Run up to 256 operations in one request. Each has its own result, returned in the same order. "
            "A batch is not atomic, and cannot contain reads or other batches. It never waits, so `waitMs` is allowed "
            "only for an acquire with `ttlSeconds`. If that must wait, it joins its queue and returns 202. Resume it "
            "with a request of its own, which has the same body and idempotency key.",
            self.respond,
            request=Batch,
            response=BatchResults,
            errors=(VALIDATION_FAILED,),
        )

    async def respond(self, call: Call) -> Outcome:
        try:
            items = self._read(call)
        except ApiError:
            await self._authorizer.admit(call, placeholder_query(Access.SPACE))
            raise
        if not items:
            await self._authorizer.require(call, placeholder_query(Access.SPACE))
        if call.attempt == UNNUMBERED:  # once for all items, so that they keep their order
            await check_arrival(self._replica, call, [item.idempotency_key for item in items])
        outcomes = await asyncio.gather(*await self._start(call, items), return_exceptions=True)
        results: list[BatchResult] = []
        last = (call.read_index, 0)
        for outcome in outcomes:
            if isinstance(outcome, BaseException):
                raise outcome
            retry_after: float | UnsetType = UNSET
            if outcome.status >= 400:
                body = with_request_id(outcome.body, call.id)
                retry_after = retry_after_seconds(outcome.status, outcome.retry_after_ms) or UNSET
            else:
                body = outcome.body or b"null"
            last = max(last, (outcome.index, outcome.position))
            replayed = True if outcome.replayed else UNSET
            results.append(
                BatchResult(outcome.status, Raw(body), outcome.index, outcome.position, replayed, retry_after)
            )
        return Outcome(200, "", msgspec.json.encode(BatchResults(results)), *last)

    def _read(self, call: Call) -> list[BatchItem]:
        if call.invalid is not None:
            raise call.invalid
        if call.query:
            raise ApiError(VALIDATION_FAILED, "query: a batch takes no query parameters")
        items = decode_body(self._decode, call.body, self._bounds).operations
        if call.requires_leader and not all(item.idempotency_key for item in items):
            text = "X-Require-Leader: a batch that is ended must be safe to retry; add each idempotencyKey"
            raise ApiError(VALIDATION_FAILED, text)
        return items

    async def _start(self, batch: Call, items: list[BatchItem]) -> list[asyncio.Task[Outcome]]:
        """Start the items in order."""
        routed = [self._route(batch, item) async for item in self._paced(batch, items, lambda item: len(item.path))]
        # A shortcut waits for a ReadIndex, so it could miss an earlier write of the batch or see a later one.
        ordered = not all(isinstance(one, OperationEndpoint) and one.declared.shortcut for _, one in routed)
        hurried = not all(isinstance(one, OperationEndpoint) and one.declared.renews for _, one in routed)
        admitted = self._admission.try_admit_batch(endpoint for _, endpoint in routed)
        tasks: list[asyncio.Task[Outcome]] = []
        try:
            async for call, endpoint in self._paced(batch, routed, lambda one: len(one[0].body)):
                call.ordered, call.hurried = ordered, hurried
                first = None if admitted[len(tasks)] else routed[0][0]
                tasks.append(asyncio.create_task(self._run_item(batch, call, endpoint, first)))
        except asyncio.CancelledError:
            for task in tasks:
                task.cancel()
            raise
        return tasks

    async def _paced(self, batch: Call, items: list[T], size_of: Callable[[T], int]) -> AsyncIterator[T]:
        """Yield the items, spreading the parsing of a large batch over several iterations of the event loop."""
        size = 0
        for item in items:
            size += size_of(item)
            if size > PARSE_BYTES:
                await self._guard.pace(batch.space, size)
                size = 0
            yield item

    def _route(self, batch: Call, item: BatchItem) -> tuple[Call, Endpoint]:
        path, query = split_target(item.path)
        prefix = f"/v1/spaces/{batch.space}"
        call = Call(
            batch.id,
            item.method,
            path if path.startswith(prefix + "/") else prefix + path,
            query,
            item.idempotency_key,
            None,
            batch.started,
            batch.deadline,
        )
        call.actor, call.space, call.queue_seconds = batch.actor, batch.space, batch.queue_seconds
        call.attempt, call.arrival_index = batch.attempt, batch.arrival_index
        body = b"" if item.body is UNSET else bytes(item.body)
        call.body = b"" if body == b"null" else body
        return call, self._find(call)

    async def _run_item(self, batch: Call, call: Call, endpoint: Endpoint, first: Call | None) -> Outcome:
        """Run one operation. `first` is the batch's first one if this must wait for its turn, or else None."""
        try:
            self._rate_limiter.admit(call, endpoint)
            if first is not None:
                assert batch.connection is not None
                await self._admission.wait(call, endpoint, batch.connection, first)
            outcome: Any = await endpoint.handle(call)
        except NoResponse:
            raise
        except Exception as error:
            outcome = error_outcome(to_api_error(error, call.id), call.read_index, 0)
        finally:
            call.invalid = None  # its traceback refers to the call
        assert isinstance(outcome, Outcome)
        self._rate_limiter.charge_items(call, endpoint, outcome)
        self._counters.requests[endpoint.name, outcome.status, outcome.code] += 1
        return outcome

    def _find(self, call: Call) -> Endpoint:
        try:
            parts = segments(call.path)
        except ApiError as invalid:
            call.invalid = invalid
            parts = call.path.split("/")[1:]
        found = self._router.match(call.method, parts)
        if found is None:
            return self._not_found.endpoint(call, parts)
        endpoint, values = found
        if not isinstance(endpoint, OperationEndpoint) or endpoint.access is not Access.SPACE:
            error = ApiError(VALIDATION_FAILED, f"path: {call.method} {call.path[:200]} is not allowed in a batch")
            return self._not_found.error_endpoint(Access.SPACE, error)
        call.values = values[1:]
        return endpoint
