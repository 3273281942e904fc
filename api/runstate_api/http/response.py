"""Render results as HTTP responses: the status line, the headers and the error envelope.

A response is rendered as one byte string and written at once. Long and endless responses use `streaming` instead.
"""

import asyncio
import json
import math
from dataclasses import dataclass
from email.utils import formatdate
from http import HTTPStatus

import msgspec

from runstate_api.core.limits import RETRY_AFTER_SECONDS
from runstate_api.core.replica import Replica
from runstate_statemachine.machine import Outcome, error_outcome
from runstate_statemachine.schema.errors import METHOD_NOT_ALLOWED, ApiError

JSON = "application/json"
RETRY_AFTER_DEFAULT_MS = {429: 1_000, 503: 500}
_REFRESH_SECONDS = 0.1

_STATUS_LINES = {int(status): f"HTTP/1.1 {int(status)} {status.phrase}\r\n" for status in HTTPStatus}


@dataclass(frozen=True, slots=True)
class Page:
    """A response that the node produces without the log. `headers` holds extra header lines, each ending in CRLF."""

    status: int
    content_type: str
    body: bytes
    headers: str = ""


class RenderedResponse(msgspec.Struct, frozen=True):
    """A complete response as bytes. `keep_alive` says whether the connection stays open afterwards."""

    status: int
    data: bytes
    keep_alive: bool


class Responder:
    """Renders results.

    The leader, the members and the dates are cached for 0.1 s, except while there is no leader.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._time = asyncio.get_running_loop().time
        self._fresh_until = 0.0
        self._tail = ""

    def render(
        self,
        request_id: str,
        result: Outcome | Page,
        *,
        extra: str = "",
        keep_alive: bool = True,
        with_body: bool = True,
    ) -> RenderedResponse:
        """Render a result. `extra` holds header lines, each ending in CRLF. `with_body` is False for HEAD."""
        if self._time() >= self._fresh_until:
            self.refresh()
        if isinstance(result, Page):
            body, headers = result.body, f"Content-Type: {result.content_type}\r\n{result.headers}"
            headers += _retry_after(result.status, None)
        else:
            body, headers = self._render_outcome(request_id, result)
        length = "" if result.status in (204, 304) else f"Content-Length: {len(body)}\r\n"
        closing = "" if keep_alive else "Connection: close\r\n"
        head = (
            f"{_STATUS_LINES[result.status]}{headers}{length}X-Request-Id: {request_id}\r\n"
            f"{extra}{closing}{self._tail}\r\n"
        ).encode()
        return RenderedResponse(result.status, head + body if with_body else head, keep_alive)

    def _render_outcome(self, request_id: str, outcome: Outcome) -> tuple[bytes, str]:
        headers = f"Content-Type: {JSON}\r\n" if outcome.body else ""
        if outcome.index:
            headers += f"X-Raft-Index: {outcome.index}/{outcome.position}\r\n"
        if outcome.status < 400:
            headers += f"X-Feature-Level: {self._replica.machine.feature_level}\r\n"
            return outcome.body, headers + "Idempotency-Replayed: true\r\n" if outcome.replayed else headers
        headers += _retry_after(outcome.status, outcome.retry_after_ms)
        if outcome.status == 401:
            headers += "WWW-Authenticate: Bearer\r\n"
        return with_request_id(outcome.body, request_id), headers

    def render_error(self, request_id: str, error: ApiError, index: int, **options: bool) -> RenderedResponse:
        """Render an error that this node raised. `index` is that of the state it was based on, or 0."""
        extra = ""
        if error.error is METHOD_NOT_ALLOWED:
            extra = f"Allow: {', '.join(error.details['allow'])}\r\n"
        return self.render(request_id, error_outcome(error, index, 0), extra=extra, **options)

    def leader_url(self) -> str | None:
        """Return the current leader's URL, bypassing the cache."""
        return self._replica.status().leader_url

    def refresh(self) -> None:
        """Update the cached `X-Raft-Leader`, `X-Raft-Members`, `Date` and `X-Cluster-Date` headers."""
        status = self._replica.status()
        leader = f"X-Raft-Leader: {status.leader_url}\r\n" if status.leader_url else ""
        entries = ", ".join(f"{each.id}={each.http_url}" if each.http_url else each.id for each in status.members)
        members = f"X-Raft-Members: {entries}\r\n" if entries else ""
        wall_ms = self._replica.machine.read_wall_ms()  # 0 until this node has learned the cluster's time
        date = formatdate(wall_ms / 1000 or None, usegmt=True)
        cluster_date = f"X-Cluster-Date: {date}\r\n" if wall_ms else ""  # a proxy replaces `Date` with its own time
        self._tail = f"{leader}{members}Date: {date}\r\n{cluster_date}"
        self._fresh_until = self._time() + _REFRESH_SECONDS if leader else 0.0


def retry_after_seconds(status: int, wait_ms: int | None) -> float | None:
    """Return the exact time before a retry: a known wait, or the default for the status, or None."""
    if wait_ms is None:
        wait_ms = RETRY_AFTER_DEFAULT_MS.get(status)
    if wait_ms is None:
        return None
    low, high = RETRY_AFTER_SECONDS
    return min(max(wait_ms / 1000, low), high)


def _retry_after(status: int, wait_ms: int | None) -> str:
    """Return the header lines for the wait, or an empty string. HTTP allows only whole seconds in `Retry-After`."""
    seconds = retry_after_seconds(status, wait_ms)
    if seconds is None:
        return ""
    return f"Retry-After: {math.ceil(seconds)}\r\nRetry-After-Ms: {round(seconds * 1000)}\r\n"


def with_request_id(error_body: bytes, request_id: str) -> bytes:
    """Add the request ID to an error envelope."""
    assert error_body.endswith(b"}}"), error_body
    return error_body[:-2] + b',"requestId":' + json.dumps(request_id).encode() + b"}}"
