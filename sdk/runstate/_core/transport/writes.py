"""What only a write needs, in the order in which it meets them: an idempotency key, a slot, and a shared batch."""

from __future__ import annotations

import asyncio
import copy
import json
import math
import re
import secrets
import time
from collections import OrderedDict, deque
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from multidict import CIMultiDict

from runstate._core.runtime import clock
from runstate._core.transport.encoding import may_be_rewritten
from runstate._core.transport.http import SHED_CODE, HttpClient, NoResponse, NotSent, Response

BATCH_KEYS = 256
# Copies of a process restored from one VM snapshot share the session and the counter. The random suffix keeps them from
# getting each other's responses, and they have separate sessions again after this much wall time.
SESSION_SECONDS = 60.0
RETENTION_SECONDS = 900.0  # how long the cluster remembers a key

WRITES_MAX = 512
# Not listed: whatever renews or ends work, a worker's polls, cached lookups, and bulk requests, which are sequential.
_NEW_WORK = re.compile(
    r"/v1/spaces/[^/]+/(?:"
    r"(barriers|calls/begin|claims|events|holds|once/acquire|once/forget|schedules|scopes|task-groups|tasks|timers)"
    r"|(barriers/by-name|runs|timers/by-name)/[^/]+"
    r"|[^/]+/(?!by-name/)[^/]+/(acquire|arrive|consume|join|join-task|messages|requeue|reserve|retry|tasks|wait|wake)"
    r")"
)

GROUP_SIZE_MAX = 32  # every write in a group waits for the slowest one
GROUP_BYTES_MAX = 130_000  # a node that is short of memory still accepts a request of 128 KiB
LONE_RETRIES_MAX = 32
WAKE_GRID_SECONDS = 0.1
STILL_WAITING = 202  # HTTP status: the long poll has ended, and the waiter keeps its position

_SPACES = "/v1/spaces/"
_SHARED_HEADERS = ("X-Max-Queue-Ms", "Idempotency-Attempt", "X-Require-Leader")


class IdempotencyKeys:
    """Generates the keys of one transport, and numbers their attempts. Use it only on the private loop.

    A key is `SESSION:NUMBER:RANDOM`. The cluster replaces an acknowledged response with one bit, enough to reject a
    delayed copy of the request. Acknowledging only saves memory: an unacknowledged response expires after 15 minutes.

    An attempt without a response may still reach the cluster. The next attempt has a higher number, so if the cluster
    rejects that one, it rejects the earlier ones too. A rejected first attempt makes the cluster store nothing.
    """

    def __init__(self) -> None:
        self._session = ""
        self._session_began = 0.0
        self._number = 0
        self._finished: list[str] = []
        self._in_doubt: OrderedDict[str, tuple[int, float]] = OrderedDict()  # the next attempt, and the last use

    def new(self) -> str:
        """Return a key that no other request has."""
        now = time.time()
        if not self._session or abs(now - self._session_began) > SESSION_SECONDS:
            self._session, self._session_began, self._number = secrets.token_hex(10), now, 0
        self._number += 1
        return f"{self._session}:{self._number}:{secrets.token_hex(4)}"

    def attempt(self, key: str) -> int:
        """Return the number of the key's next attempt. Above 1, an earlier attempt may still be applied."""
        if key not in self._in_doubt:
            return 1
        number, _ = self._in_doubt[key]
        self._remember(key, number)
        return number

    def note_unanswered(self, key: str) -> None:
        """Record that an attempt with this key was sent, and that its outcome is unknown."""
        self._remember(key, self.attempt(key) + 1)

    def _remember(self, key: str, number: int) -> None:
        now = clock.monotonic()
        self._in_doubt[key] = number, now
        self._in_doubt.move_to_end(key)
        while next(iter(self._in_doubt.values()))[1] < now - RETENTION_SECONDS:
            self._in_doubt.popitem(last=False)

    def finish(self, key: str) -> list[str]:
        """Record that a key will not be sent again. Return a full batch to acknowledge, or an empty list."""
        self._finished.append(key)
        if len(self._finished) < BATCH_KEYS:
            return []
        batch, self._finished = self._finished, []
        return batch


# ---------------------------------------------------------------------- the limit on new writes


def new_work_kind(path: str) -> str | None:
    """Return the kind of work that a write to this path starts, or None if the write is not limited."""
    match = _NEW_WORK.fullmatch(path)
    return None if match is None else match[1] or match[2] or match[3]


class WriteLimit:
    """Limits a client's new writes in flight, so that one producer cannot overload a node. Private loop only.

    Writes of one kind wait in FIFO order. The kinds take turns, so a backlog of jobs does not stall the client's other
    calls. A write keeps its slot during the transport's retries, but not while it waits for other work, as in a long
    poll or after `BACKLOG_FULL`. That work may need a slot itself.

    The queue needs no timer. Every write in flight ends within its timeout, also in an outage or when the client is
    closed, and passes its slot on.
    """

    def __init__(self) -> None:
        self._in_flight = 0
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}  # by kind, in the order of their turns
        self._served_at = self._failed_at = -math.inf

    async def acquire(self, kind: str) -> float:
        """Wait for a slot. Return the seconds at the end of the wait in which writes failed and none was served."""
        if self._in_flight < WRITES_MAX:
            self._in_flight += 1
            return 0.0
        loop = asyncio.get_running_loop()
        began, turn = loop.time(), loop.create_future()
        self._waiting.setdefault(kind, deque()).append(turn)
        try:
            await turn
        except asyncio.CancelledError:
            if not turn.cancelled():
                self.release()
            raise
        return max(self._failed_at - max(began, self._served_at), 0.0)

    def record(self, *, served: bool) -> None:
        """Record the outcome of a write. A rejection counts as served, unless its cause is an outage or overload."""
        if served:
            self._served_at = asyncio.get_running_loop().time()
        else:
            self._failed_at = asyncio.get_running_loop().time()

    def release(self) -> None:
        """Pass a slot to the next write, or free it."""
        while self._waiting:
            kind = next(iter(self._waiting))
            turns = self._waiting.pop(kind)
            turn = turns.popleft()
            if turns:
                self._waiting[kind] = turns
            if not turn.cancelled():
                turn.set_result(None)
                return
        self._in_flight -= 1


# ---------------------------------------------------------------------- coalescing


class Coalescer:
    """Combines a client's concurrent writes into one batch, in which each has its own outcome. Private loop only.

    The first caller yields for one iteration of the event loop, which takes microseconds, and sends the writes that
    arrived meanwhile together with its own. Batches keep forming under load, because callers that get their responses
    together send their next requests together. A write that stays alone is sent as an ordinary request, unless a proxy
    could rewrite its path.

    Only one attempt is shared. If the batch request fails, each write gets the error that it would have got alone, and
    retries with its own idempotency key and deadline. Cancelling one write does not affect the others.

    A retry is sent individually, so that calls fail independently. If `LONE_RETRIES_MAX` are in flight, further ones
    share batches again, because hundreds of new connections would make a slow node slower. Writes that an overloaded
    node has shed wake up on a common time grid, so that their retries share batches too.

    A long poll that keeps its position in a wait queue can share a batch too, because most are granted at once. One
    that must wait gets `STILL_WAITING`, and resumes in a request of its own.
    """

    def __init__(self, http: HttpClient, headers: Mapping[str, str]) -> None:
        """`headers` are sent with each batch request, together with the `_SHARED_HEADERS` of its writes."""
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

    async def send_poll(
        self,
        method: str,
        url: str,
        target: str,
        headers: Mapping[str, str],
        data: bytes | None,
        within_seconds: float,
    ) -> Response:
        """Like `send`, for a small long poll in a space that keeps its position."""
        space, _, _ = target.removeprefix(_SPACES).partition("/")
        group_key = _group_key(url, space, within_seconds, headers)
        response = await self._send_grouped(group_key, _operation(method, target, headers, data))
        if response is not None and response.status != STILL_WAITING:
            return response
        return await self._http.send(method, url, target, headers, data, within_seconds)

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
        headers = {**self._headers, **dict(key.headers)}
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


class _GroupKey(NamedTuple):
    """What the writes of one batch have in common."""

    url: str
    space: str
    within_seconds: float
    headers: tuple[tuple[str, str], ...]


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


def _group_key(url: str, space: str, within_seconds: float, headers: Mapping[str, str]) -> _GroupKey:
    shared = [(name, headers[name]) for name in _SHARED_HEADERS if name in headers]
    return _GroupKey(url, space, within_seconds, tuple(shared))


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
