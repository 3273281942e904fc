"""Combine concurrent writes into one batch request, in which each has its own outcome.

The first caller yields for one iteration of the event loop, which takes microseconds, and sends the writes that arrived
meanwhile together with its own. A write that stays alone is sent as an ordinary request.

Only one attempt is shared. If the batch request fails, each write gets the error that it would have got alone, and
retries with its own idempotency key and deadline. Cancelling one write does not affect the others.

A retry is sent individually, so that calls fail independently. If `LONE_RETRIES_MAX` are in flight, further ones share
batches again, because hundreds of new connections would make a slow node slower.

Writes that an overloaded node has shed wake up on a common time grid, so that their retries share batches too.

A write whose path a proxy could rewrite is sent in a batch even if it is alone; see `paths`.
"""

from __future__ import annotations

import asyncio
import copy
import json
import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from multidict import CIMultiDict

from runstate._core.transport.http import SHED_CODE, HttpClient, NoResponse, NotSent, Response
from runstate._core.transport.paths import may_be_rewritten

GROUP_SIZE_MAX = 32  # every write in a group waits for the slowest one
GROUP_BYTES_MAX = 130_000  # a node that is short of memory still accepts a request of 128 KiB
LONE_RETRIES_MAX = 32
WAKE_GRID_SECONDS = 0.1

_SPACES = "/v1/spaces/"


class _GroupKey(NamedTuple):
    """What the writes of one batch have in common."""

    url: str
    space: str
    within_seconds: float
    queue_ms: str
    attempt: str


class _Group:
    """The writes of one batch, each with a future for its response. A result of None means "send it individually"."""

    def __init__(self) -> None:
        self.members: list[tuple[bytes, asyncio.Future[Response | None]]] = []
        self.size = 0
        self.task: asyncio.Task[None] | None = None

    def join(self, operation: bytes) -> asyncio.Future[Response | None]:
        future: asyncio.Future[Response | None] = asyncio.get_running_loop().create_future()
        self.members.append((operation, future))
        self.size += len(operation)
        return future

    def cancel_if_abandoned(self) -> None:
        """Cancel the request once all members are cancelled, so that the server sees the disconnect."""
        if self.task is not None and all(future.cancelled() for _, future in self.members):
            self.task.cancel()


class Coalescer:
    """Groups the concurrent writes of one client. Use it only on the private loop."""

    def __init__(self, http: HttpClient, headers: Mapping[str, str]) -> None:
        """`headers` are sent with each batch request, together with its writes' attempt number and queue time."""
        self._http = http
        self._headers = headers
        self._open: dict[_GroupKey, _Group] = {}
        self._lone_retries = 0  # in flight
        self._wakeups: dict[int, asyncio.Event] = {}  # by tick of the time grid

    async def sleep_until(self, at: float) -> None:
        """Sleep until the first tick of the grid after the loop time `at`, or until `wake_all`."""
        tick = math.ceil(at / WAKE_GRID_SECONDS)
        if tick not in self._wakeups:
            self._wakeups[tick] = asyncio.Event()
            asyncio.get_running_loop().call_at(tick * WAKE_GRID_SECONDS, lambda: self._wakeups.pop(tick).set())
        await self._wakeups[tick].wait()

    def wake_all(self) -> None:
        """End every `sleep_until` now."""
        for wakeup in self._wakeups.values():
            wakeup.set()

    async def send(
        self,
        method: str,
        url: str,
        target: str,
        headers: Mapping[str, str],
        data: bytes | None,
        within_seconds: float,
    ) -> Response:
        """Like `HttpClient.send`. `headers` must contain an idempotency key, attempt number and queue time."""
        time = asyncio.get_running_loop().time
        until = time() + within_seconds
        space, _, rest = target.removeprefix(_SPACES).partition("/")
        if target.startswith(_SPACES) and rest not in {"", "batch"} and len(data or b"") < GROUP_BYTES_MAX:
            group_key = _group_key(url, space, within_seconds, headers)
            response = await self._send_grouped(group_key, _operation(method, target, headers, data))
            if response is not None:
                return response
            within_seconds = max(until - time(), 0.05)
        return await self._send_alone(method, url, target, headers, data, within_seconds)

    async def resend(
        self,
        method: str,
        url: str,
        target: str,
        headers: Mapping[str, str],
        data: bytes | None,
        within_seconds: float,
    ) -> Response:
        """Like `send`, for a retry."""
        if self._lone_retries >= LONE_RETRIES_MAX:
            return await self.send(method, url, target, headers, data, within_seconds)
        self._lone_retries += 1
        try:
            return await self._send_alone(method, url, target, headers, data, within_seconds)
        finally:
            self._lone_retries -= 1

    async def _send_alone(
        self,
        method: str,
        url: str,
        target: str,
        headers: Mapping[str, str],
        data: bytes | None,
        within_seconds: float,
    ) -> Response:
        """Like `send`, but without sharing the request with other writes."""
        space, _, rest = target.removeprefix(_SPACES).partition("/")
        if target.startswith(_SPACES) and may_be_rewritten(f"/{rest}"):
            operations = [_operation(method, target, headers, data)]
            batch = await self._post(_group_key(url, space, within_seconds, headers), operations)
            return _members(batch, 1)[0] if batch.status == 200 else batch
        return await self._http.send(method, url, target, headers, data, within_seconds)

    async def _post(self, key: _GroupKey, operations: Sequence[bytes]) -> Response:
        headers = {**self._headers, "X-Max-Queue-Ms": key.queue_ms, "Idempotency-Attempt": key.attempt}
        body = b'{"operations":[' + b",".join(operations) + b"]}"
        return await self._http.send("POST", key.url, f"{_SPACES}{key.space}/batch", headers, body, key.within_seconds)

    async def _send_grouped(self, group_key: _GroupKey, operation: bytes) -> Response | None:
        """Join or start a group. Return the response, or None if the write must be sent individually."""
        group = self._open.get(group_key)
        if group is not None and group.size + len(operation) <= GROUP_BYTES_MAX:
            future = group.join(operation)
            if len(group.members) == GROUP_SIZE_MAX:
                del self._open[group_key]
        else:
            group = self._open[group_key] = _Group()
            future = group.join(operation)
            try:
                await asyncio.sleep(0)
            except asyncio.CancelledError:
                future.cancel()
                raise
            finally:
                if self._open.get(group_key) is group:
                    del self._open[group_key]
                if len(group.members) > 1:
                    group.task = asyncio.get_running_loop().create_task(self._send(group_key, group))
            if group.task is None:
                return None
        try:
            return await future
        except asyncio.CancelledError:
            group.cancel_if_abandoned()
            raise

    async def _send(self, key: _GroupKey, group: _Group) -> None:
        """Send the batch, and resolve each member's future with its response or the transport error."""
        pending = [member for member in group.members if not member[1].done()]  # the others were cancelled
        failure: NotSent | NoResponse = NoResponse("the client was closed")
        try:
            batch = await self._post(key, [operation for operation, _ in pending])
            for (_, future), response in zip(pending, self._split(batch, len(pending)), strict=True):
                if not future.done():
                    future.set_result(response)
        except (NotSent, NoResponse) as error:
            failure = error
        finally:
            for _, future in pending:
                if not future.done():
                    future.set_exception(copy.copy(failure))

    def _split(self, batch: Response, count: int) -> Sequence[Response | None]:
        if batch.status >= 500:
            return [batch] * count  # the outcome of every member is unknown
        if batch.status == 429 and isinstance(batch.body, bytes) and SHED_CODE.encode() in batch.body:
            return [batch] * count  # individual requests would only add to the load
        if batch.status != 200:
            return [None] * count  # the whole batch was rejected, so nothing was applied
        # After a 400, the server may accept the write individually.
        return [None if member.status == 400 else member for member in _members(batch, count)]


def _group_key(url: str, space: str, within_seconds: float, headers: Mapping[str, str]) -> _GroupKey:
    return _GroupKey(url, space, within_seconds, headers["X-Max-Queue-Ms"], headers["Idempotency-Attempt"])


def _operation(method: str, target: str, headers: Mapping[str, str], data: bytes | None) -> bytes:
    """Encode a write as an operation of a batch."""
    head = {"method": method, "path": target, "idempotencyKey": headers["Idempotency-Key"]}
    return json.dumps(head).encode()[:-1] + (b"" if data is None else b',"body":' + data) + b"}"


def _members(batch: Response, count: int) -> list[Response]:
    """Return the responses in a successful batch. Raises NoResponse."""
    assert isinstance(batch.body, bytes)
    try:
        results = json.loads(batch.body)["results"]
        if len(results) != count:
            raise ValueError("wrong number of results")
        return [_member_response(batch, result) for result in results]
    except (ValueError, LookupError, TypeError) as error:
        raise NoResponse(f"failed to parse the batch response: {batch.body[:80]!r}") from error


def _member_response(batch: Response, result: Mapping[str, Any]) -> Response:
    headers = batch.headers
    if "retryAfter" in result:
        headers = CIMultiDict(headers)
        headers["Retry-After"] = str(result["retryAfter"])
    return Response(result["status"], headers, result["body"])
