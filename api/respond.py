"""Build the HTTP response for a result: status, headers and the error envelope. `streamed` has the long responses."""

from __future__ import annotations

import asyncio
import json
from email.utils import formatdate

from aiohttp import web

from api.endpoint import Page
from api.limits import RETRY_AFTER_SECONDS
from api.replica import Replica
from api.streamed import SERVER
from statemachine.errors import METHOD_NOT_ALLOWED, Refused
from statemachine.machine import Outcome, refusal

JSON = "application/json"
RETRY_AFTER_DEFAULT_MS = {429: 1_000, 503: 500}
_REFRESH_SECONDS = 0.1


class Responder:
    """Renders results. The leader's URL and the date are looked up ten times a second, not for every response, but for
    every one as long as there is no leader."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._time = asyncio.get_running_loop().time
        self._fresh_until = 0.0
        self._common: dict[str, str] = {}

    def render(self, request_id: str, result: Outcome | Page) -> web.Response:
        """Build the response to a request that has a result."""
        if self._time() >= self._fresh_until:
            self.look()
        status, body, wait_ms = result.status, result.body, None
        headers = {"X-Request-Id": request_id, **self._common}
        if isinstance(result, Page):
            headers["Content-Type"] = result.content_type
            headers.update(result.headers)
        else:
            if body:
                headers["Content-Type"] = JSON
            if result.index:
                headers["X-Raft-Index"] = f"{result.index}/{result.position}"
            if status < 400:
                headers["X-Feature-Level"] = str(self._replica.machine.feature_level)
                if result.replayed:
                    headers["Idempotency-Replayed"] = "true"
            else:
                body, wait_ms = with_request_id(body, request_id), result.retry_after_ms
        if status >= 400 and (seconds := pause_seconds(status, wait_ms)) is not None:
            headers["Retry-After"] = f"{seconds:g}"
        if status == 401:
            headers["WWW-Authenticate"] = "Bearer"
        return web.Response(status=status, body=body, headers=headers)

    def refused(self, request_id: str, refused: Refused, index: int) -> web.Response:
        """The response to a refusal of this node's own. index: of the state it was judged by, 0 without one."""
        response = self.render(request_id, refusal(refused, index, 0))
        if refused.error is METHOD_NOT_ALLOWED:
            response.headers["Allow"] = ", ".join(refused.details["allow"])
        return response

    def leader_url(self) -> str | None:
        """Of the node that leads, as of now."""
        return self._replica.status().leader_url

    def look(self) -> None:
        """See to it that the next answers tell the leader and the time of now."""
        status = self._replica.status()
        leader = {"X-Raft-Leader": status.leader_url} if status.leader_url else {}
        told_ms = self._replica.machine.told_wall_ms()  # 0 as long as this node has not heard the cluster's time
        self._common = {**leader, "Date": formatdate(told_ms / 1000 or None, usegmt=True), "Server": SERVER}
        self._fresh_until = self._time() + _REFRESH_SECONDS if leader else 0.0


def pause_seconds(status: int, wait_ms: int | None) -> float | None:
    """After which a repeat makes sense, where a wait is known or the status asks for one."""
    if wait_ms is None:
        wait_ms = RETRY_AFTER_DEFAULT_MS.get(status)
    if wait_ms is None:
        return None
    low, high = RETRY_AFTER_SECONDS
    return min(max(wait_ms / 1000, low), high)


def serialize(response: web.Response) -> bytes:
    """Serialize the last response of a connection. aiohttp can send a response only to a request that it has parsed."""
    assert isinstance(response.body, bytes)
    headers = {**response.headers, "Content-Length": len(response.body), "Connection": "close"}
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"HTTP/1.1 {response.status} {response.reason}\r\n{lines}\r\n".encode() + response.body


def with_request_id(error_body: bytes, request_id: str) -> bytes:
    """The body of a refusal with the id of the request in its envelope."""
    assert error_body.endswith(b"}}"), error_body
    return error_body[:-2] + b',"requestId":' + json.dumps(request_id).encode() + b"}}"
