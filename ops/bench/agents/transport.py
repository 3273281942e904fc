"""One simulated agent's connections, with the Python SDK's choice of node, timeouts, retries and idempotency keys.

The SDK's own HTTP client would use about as much CPU time as the leader that it loads. Unlike the SDK, this transport
closes a slow renewal before it tries another node.
"""

import asyncio
import random
import re
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field
from typing import Any

import msgspec

from ops.bench.http_client import HttpConnection
from runstate._transport.endpoints import Endpoint, Endpoints
from runstate._transport.http import CONNECT_SECONDS, IDLE_SECONDS, SHED_CODE, SILENCE_SECONDS, enable_keepalive
from runstate._transport.idempotency import IdempotencyKeys
from runstate._transport.retry_plan import FIRST_QUEUE_MS, RETRY_QUEUE_MS
from runstate._transport.retrying import FIRST_ATTEMPT_SECONDS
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
        retries: Attempts that failed and that the SDK hides from its caller.
        errors: Requests that failed after their retries, by message.
    """

    retries: int = 0
    lost_leases: int = 0
    errors: Counter[str] = field(default_factory=Counter)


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
        content = msgspec.json.encode(body)
        head = f"POST {self._space_path}{path} HTTP/1.1\r\n{self._headers}"
        if key is not None:
            head += f"Idempotency-Key: {key}\r\nIdempotency-Attempt: 1\r\n"
        if long_poll_seconds:
            head += "X-Require-Leader: true\r\n"
        queue_ms = FIRST_QUEUE_MS
        deadline, attempt_seconds = self._time() + within_seconds + long_poll_seconds, FIRST_ATTEMPT_SECONDS
        tried: set[Endpoint] = set()
        follower = self._endpoints.pick_follower() if long_poll_seconds or path.endswith("/renew") else None
        max_wait = ""
        while (left := deadline - self._time()) > 0:
            endpoint = follower or self._endpoints.pick(tried)
            follower = None
            if endpoint is None:
                await asyncio.sleep(min(self._endpoints.backoff_seconds() + 0.01, left))
                tried.clear()
                continue
            tried.add(endpoint)
            request = (
                f"{head}{max_wait}X-Max-Queue-Ms: {queue_ms}\r\nContent-Length: {len(content)}\r\n\r\n".encode()
                + content
            )
            idle = self._idle[endpoint, bool(long_poll_seconds)]
            if response := await self._attempt(endpoint, idle, request, min(attempt_seconds + long_poll_seconds, left)):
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

    def close_idle(self, older_than_seconds: float = IDLE_SECONDS) -> None:
        for idle in self._idle.values():
            while idle and idle[0][1] <= self._time() - older_than_seconds:
                idle.popleft()[0].close()

    async def _attempt(
        self, endpoint: Endpoint, idle: _Pool, request: bytes, within_seconds: float
    ) -> tuple[int, float, bytes] | None:
        """Return the status, the seconds of Retry-After and the body, or None if the request needs a retry."""
        try:
            async with asyncio.timeout(within_seconds):
                status, head, content = await self._exchange(endpoint, idle, request)
        except (ConnectionError, TimeoutError) as error:  # another OSError, such as EMFILE, is the generator's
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
            self._endpoints.record_failure(endpoint, wait_seconds)
            return None
        leader = _LEADER.search(head)
        self._endpoints.record_success(endpoint, leader[1].decode() if leader else None)
        return status, wait_seconds, content

    async def _exchange(self, endpoint: Endpoint, idle: _Pool, request: bytes) -> tuple[int, bytes, bytes]:
        while idle and idle[0][0].closed:
            idle.popleft()
        if idle:
            connection, _ = idle.popleft()
        else:
            connection = HttpConnection()
            async with asyncio.timeout(CONNECT_SECONDS):
                await connection.connect(endpoint.origin[2] or 80)
            enable_keepalive(connection.socket, SILENCE_SECONDS)
        try:
            response = await connection.exchange(request)
        except BaseException:
            connection.close()
            raise
        idle.append((connection, self._time()))
        return response
