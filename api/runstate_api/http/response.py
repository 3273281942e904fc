"""From a result to the bytes on the wire: status, headers, and the envelope of errors.

A response is rendered into one byte string and written at once; only what is long or has no end goes in parts
(`streamed`).
"""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass
from email.utils import formatdate
from http import HTTPStatus
from typing import NamedTuple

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
    """An answer that the log has no part in. headers: further ones, each line with its end."""

    status: int
    content_type: str
    body: bytes
    headers: str = ""


class RenderedResponse(NamedTuple):
    """A response as bytes. keep_alive: whether the connection goes on behind it."""

    status: int
    data: bytes
    keep_alive: bool


class Responder:
    """Renders results. The leader's URL and the date are looked up ten times a second, not for every response, but for
    every one as long as there is no leader."""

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
        """extra: further header lines, each with its line end. with_body: not for HEAD."""
        if self._time() >= self._fresh_until:
            self.refresh()
        if isinstance(result, Page):
            body, about = result.body, f"Content-Type: {result.content_type}\r\n{result.headers}"
            about += _retry_after(result.status, None)
        else:
            body, about = self._render_outcome(request_id, result)
        length = "" if result.status in (204, 304) else f"Content-Length: {len(body)}\r\n"
        closing = "" if keep_alive else "Connection: close\r\n"
        head = (
            f"{_STATUS_LINES[result.status]}{about}{length}X-Request-Id: {request_id}\r\n"
            f"{extra}{closing}{self._tail}\r\n"
        ).encode()
        return RenderedResponse(result.status, head + body if with_body else head, keep_alive)

    def _render_outcome(self, request_id: str, outcome: Outcome) -> tuple[bytes, str]:
        about = f"Content-Type: {JSON}\r\n" if outcome.body else ""
        if outcome.index:
            about += f"X-Raft-Index: {outcome.index}/{outcome.position}\r\n"
        if outcome.status < 400:
            about += f"X-Feature-Level: {self._replica.machine.feature_level}\r\n"
            return outcome.body, about + "Idempotency-Replayed: true\r\n" if outcome.replayed else about
        about += _retry_after(outcome.status, outcome.retry_after_ms)
        if outcome.status == 401:
            about += "WWW-Authenticate: Bearer\r\n"
        return with_request_id(outcome.body, request_id), about

    def render_error(self, request_id: str, refused: ApiError, index: int, **options: bool) -> RenderedResponse:
        """The response to a refusal of this node's own. index: of the state it was judged by, 0 without one."""
        extra = ""
        if refused.error is METHOD_NOT_ALLOWED:
            extra = f"Allow: {', '.join(refused.details['allow'])}\r\n"
        return self.render(request_id, error_outcome(refused, index, 0), extra=extra, **options)

    def leader_url(self) -> str | None:
        """Of the node that leads, as of now."""
        return self._replica.status().leader_url

    def refresh(self) -> None:
        """See to it that the next answers tell the leader and the time of now."""
        status = self._replica.status()
        leader = f"X-Raft-Leader: {status.leader_url}\r\n" if status.leader_url else ""
        told_ms = self._replica.machine.read_wall_ms()  # 0 as long as this node has not heard the cluster's time
        self._tail = f"{leader}Date: {formatdate(told_ms / 1000 or None, usegmt=True)}\r\n"
        self._fresh_until = self._time() + _REFRESH_SECONDS if leader else 0.0


def retry_after_seconds(status: int, wait_ms: int | None) -> float | None:
    """After which a repeat makes sense, where a wait is known or the status asks for one."""
    if wait_ms is None:
        wait_ms = RETRY_AFTER_DEFAULT_MS.get(status)
    if wait_ms is None:
        return None
    low, high = RETRY_AFTER_SECONDS
    return min(max(wait_ms / 1000, low), high)


def _retry_after(status: int, wait_ms: int | None) -> str:
    """The header line of that."""
    seconds = retry_after_seconds(status, wait_ms)
    return "" if seconds is None else f"Retry-After: {seconds:g}\r\n"


def with_request_id(error_body: bytes, request_id: str) -> bytes:
    """The body of a refusal with the id of the request in its envelope."""
    assert error_body.endswith(b"}}"), error_body
    return error_body[:-2] + b',"requestId":' + json.dumps(request_id).encode() + b"}}"
