"""One simulated agent's connections, with the Python SDK's choice of node, timeouts, retries and idempotency keys.

The SDK's own HTTP client would use about as much CPU time as the leader that it loads.
"""

import asyncio
import random
import re
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec

from ops.bench.http_client import HttpConnection
from runstate._core.runtime import clock
from runstate._core.transport.endpoints import Endpoint, Endpoints
from runstate._core.transport.http import CONNECT_SECONDS, IDLE_SECONDS, SHED_CODE, SILENCE_SECONDS, enable_keepalive
from runstate._core.transport.retry_plan import FIRST_QUEUE_MS, LAST_ATTEMPT_SECONDS, RETRY_QUEUE_MS
from runstate._core.transport.retrying import FIRST_ATTEMPT_SECONDS, RENEWAL_COPIES_MAX, Reply
from runstate._core.transport.writes import IdempotencyKeys
from runstate.config import DEFAULT_ATTEMPT_SECONDS, DEFAULT_TIMEOUT_SECONDS
from runstate.version import __version__

_LEADER = re.compile(rb"\r\nX-Raft-Leader: *(\S+)", re.IGNORECASE)
_RETRY_AFTER_MS = re.compile(rb"\r\nRetry-After-Ms: *(\d+)", re.IGNORECASE)

_Pool = deque[tuple[HttpConnection, float]]  # idle connections, with the time of their last response


class RequestFailed(Exception):
    """A request was rejected, or no node served it in time. `status` is 0 in the second case."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


@dataclass
class Tally:
    """What has gone wrong for all agents together.

    Attributes:
        retries: Attempts that failed, and further copies of renewals. The SDK hides both from its caller.
        errors: Requests that failed after their retries, by message.
    """

    retries: int = 0
    lost_leases: int = 0
    errors: Counter[str] = field(default_factory=Counter)


@dataclass
class _Request:
    """A request with all its attempts.

    Attributes:
        endpoint: The node of the attempt in flight, or the one to try first.
        is_patient: Whether an attempt may take all of the request's time.
        in_doubt: Whether an attempt has failed that may still be applied.
    """

    path: str
    body: object
    key: str | None
    endpoint: Endpoint | None
    long_poll_seconds: float = 0
    is_patient: bool = False
    in_doubt: bool = False


class Transport:
    """Sends POST requests to paths below a space. Long polls have their own connections, as the SDK's watches do."""

    def __init__(self, urls: list[str], space_path: str, api_key: str, tally: Tally) -> None:
        self.keys = IdempotencyKeys()
        self._endpoints = Endpoints(urls)
        self._space_path = space_path
        self._tally = tally
        self._headers = (
            f"Host: localhost\r\nAuthorization: Bearer {api_key}\r\nUser-Agent: runstate-cluster-sdk/{__version__}\r\n"
            "Content-Type: application/json\r\n"
        )
        self._idle: dict[tuple[Endpoint, bool], _Pool] = defaultdict(deque)  # by node, and whether for long polls
        self._time = asyncio.get_running_loop().time

    async def post(
        self,
        path: str,
        body: object,
        key: str | None,
        within_seconds: float = DEFAULT_TIMEOUT_SECONDS,
        long_poll_seconds: float = 0,
    ) -> Any:
        """Send a request and return the decoded response, or None for a 204. Raises RequestFailed.

        Args:
            key: The idempotency key, or None for a read.
            long_poll_seconds: How long the node may hold a long poll. It is added to the timeouts.
        """
        follower = self._endpoints.pick_follower() if long_poll_seconds else None
        return await self._send(_Request(path, body, key, follower, long_poll_seconds), within_seconds)

    async def renew(self, path: str, body: object, within_seconds: float) -> Reply:
        """Send a renewal to a follower, and keep it open. Raises RequestFailed.

        Other nodes get a copy after half and after three quarters of the time. The first outcome counts.
        """
        deadline = self._time() + within_seconds
        endpoint = self._endpoints.pick_follower()
        copies: dict[asyncio.Task[Reply], _Request] = {}
        try:
            while True:
                left = deadline - self._time()
                request = _Request(path, body, self.keys.new(), endpoint, is_patient=True)
                copies[asyncio.create_task(self._send_copy(request, left))] = request
                is_last = len(copies) == RENEWAL_COPIES_MAX or left < 2 * LAST_ATTEMPT_SECONDS
                timeout = None if is_last else left / 2
                done, _ = await asyncio.wait(copies, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
                if done:
                    reply = done.pop().result()
                    return replace(reply, in_doubt=reply.in_doubt or len(copies) > 1)
                slow = [copy.endpoint for copy in copies.values() if copy.endpoint is not None]
                for node in slow:
                    self._endpoints.record_timeout(node)
                endpoint = self._endpoints.pick(slow)
                self._tally.retries += 1
        finally:
            for task in copies:
                task.cancel()
            await asyncio.gather(*copies, return_exceptions=True)

    def close_idle(self, older_than_seconds: float = IDLE_SECONDS) -> None:
        for idle in self._idle.values():
            while idle and idle[0][1] <= self._time() - older_than_seconds:
                idle.popleft()[0].close()

    async def _send_copy(self, request: _Request, within_seconds: float) -> Reply:
        sent_at = clock.now()
        body = await self._send(request, within_seconds)
        return Reply(200, body, sent_at, request.in_doubt)

    async def _send(self, request: _Request, within_seconds: float) -> Any:
        content = msgspec.json.encode(request.body)
        long_poll_seconds = request.long_poll_seconds
        head = f"POST {self._space_path}{request.path} HTTP/1.1\r\n{self._headers}Content-Length: {len(content)}\r\n"
        if request.key is not None:
            head += f"Idempotency-Key: {request.key}\r\nIdempotency-Attempt: 1\r\n"
        if long_poll_seconds:
            head += "X-Require-Leader: true\r\n"
        queue_ms = FIRST_QUEUE_MS
        deadline = self._time() + within_seconds + long_poll_seconds
        attempt_seconds = FIRST_ATTEMPT_SECONDS
        tried: set[Endpoint] = set()
        max_wait = ""
        while (left := deadline - self._time()) > 0:
            request.endpoint = request.endpoint or self._endpoints.pick(tried)
            if request.endpoint is None:
                await asyncio.sleep(min(self._endpoints.backoff_seconds() + 0.01, left))
                tried.clear()
                continue
            tried.add(request.endpoint)
            data = f"{head}{max_wait}X-Max-Queue-Ms: {queue_ms}\r\n\r\n".encode() + content
            timeout = left if request.is_patient else min(attempt_seconds + long_poll_seconds, left)
            response = await self._attempt(request.endpoint, request, data, timeout)
            request.endpoint = None
            if response:
                status, wait_seconds, payload = response
                if status < 300:
                    return msgspec.json.decode(payload) if payload else None
                code = msgspec.json.decode(payload)["error"]["code"]
                wait_seconds *= random.uniform(1, 1.25)
                if code != SHED_CODE or long_poll_seconds or self._time() + wait_seconds >= deadline:
                    raise RequestFailed(f"HTTP {status}: {code}", status)
                await asyncio.sleep(wait_seconds)
                queue_ms = RETRY_QUEUE_MS
                tried.clear()
            else:
                attempt_seconds = min(2 * attempt_seconds, DEFAULT_ATTEMPT_SECONDS)
            self._tally.retries += 1
            if long_poll_seconds:
                max_wait = f"X-Max-Wait-Ms: {round(1000 * max(deadline - within_seconds - self._time(), 0))}\r\n"
        raise RequestFailed("no node served the request in time")

    async def _attempt(
        self, endpoint: Endpoint, request: _Request, data: bytes, within_seconds: float
    ) -> tuple[int, float, bytes] | None:
        """Return the status, the seconds of Retry-After and the body, or None if the request needs a retry."""
        idle = self._idle[endpoint, bool(request.long_poll_seconds)]
        connection = None
        try:
            async with asyncio.timeout(within_seconds):
                connection = await self._connection(endpoint, idle)
                status, head, content = await self._exchange(connection, idle, data)
        except (ConnectionError, TimeoutError) as error:  # another OSError, such as EMFILE, is the generator's
            request.in_doubt |= connection is not None
            while idle:
                idle.pop()[0].close()
            if isinstance(error, TimeoutError):
                self._endpoints.record_timeout(endpoint)
            else:
                self._endpoints.record_failure(endpoint)
            return None
        wait_ms = _RETRY_AFTER_MS.search(head) if status >= 300 else None
        wait_seconds = int(wait_ms[1]) / 1000 if wait_ms else 0.0
        if status == 503:
            request.in_doubt = True
            self._endpoints.record_failure(endpoint, wait_seconds)
            return None
        leader = _LEADER.search(head)
        self._endpoints.record_success(endpoint, leader[1].decode() if leader else None)
        return status, wait_seconds, content

    async def _connection(self, endpoint: Endpoint, idle: _Pool) -> HttpConnection:
        while idle and idle[0][0].closed:
            idle.popleft()
        if idle:
            return idle.popleft()[0]
        connection = HttpConnection()
        async with asyncio.timeout(CONNECT_SECONDS):
            await connection.connect(endpoint.origin[2] or 80)
        enable_keepalive(connection.socket, SILENCE_SECONDS)
        return connection

    async def _exchange(self, connection: HttpConnection, idle: _Pool, data: bytes) -> tuple[int, bytes, bytes]:
        try:
            response = await connection.exchange(data)
        except BaseException:
            connection.close()
            raise
        idle.append((connection, self._time()))
        return response
