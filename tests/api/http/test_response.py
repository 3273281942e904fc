"""Rendering results as HTTP responses."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from email.utils import parsedate_to_datetime
from typing import Any

import pytest

from runstate_api.http.response import Page, Responder, with_request_id
from runstate_statemachine.machine import Outcome, error_outcome
from runstate_statemachine.schema.errors import (
    CLAIM_HELD,
    METHOD_NOT_ALLOWED,
    RATE_LIMITED,
    STALE_CLAIM,
    UNAUTHENTICATED,
    UNAVAILABLE,
    ApiError,
)
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL
from tests.api.support.replica import LocalReplica


def rendered(render: Callable[[Responder], Any]) -> tuple[str, dict[str, str], bytes]:
    async def scenario() -> bytes:
        data: bytes = render(Responder(LocalReplica(url="http://leader"))).data
        return data

    head, _, body = asyncio.run(scenario()).partition(b"\r\n\r\n")
    status, *lines = head.decode().split("\r\n")
    return status, dict(line.split(": ", 1) for line in lines), body


def test_renders_an_outcome_with_the_standard_headers() -> None:
    outcome = Outcome(201, "", b'{"a":1}', 12, 3)
    status, headers, body = rendered(lambda responder: responder.render("req_1", outcome))
    assert (status, body) == ("HTTP/1.1 201 Created", b'{"a":1}')
    assert headers.pop("X-Cluster-Date") == headers["Date"]
    date = parsedate_to_datetime(headers.pop("Date"))
    assert date.timestamp() == LocalReplica().machine.read_wall_ms() // 1000, "it is the cluster's time"
    assert headers == {
        "Content-Type": "application/json",
        "Content-Length": "7",
        "X-Request-Id": "req_1",
        "X-Raft-Index": "12/3",
        "X-Feature-Level": str(FEATURE_LEVEL),
        "X-Raft-Leader": "http://leader",
        "X-Raft-Members": "n1=http://leader, n2",  # the URL of n2 is unknown
    }


def test_replay_has_a_header_and_204_has_no_body() -> None:
    replay = Outcome(200, "", b"{}", 1, 0, replayed=True)
    assert rendered(lambda responder: responder.render("r", replay))[1]["Idempotency-Replayed"] == "true"
    status, headers, body = rendered(lambda responder: responder.render("r", Outcome(204, "", b"", 1, 0)))
    assert (status, body) == ("HTTP/1.1 204 No Content", b"")
    assert not {"Content-Length", "Content-Type"} & set(headers)


def test_error_envelope_has_the_request_id() -> None:
    refused = ApiError(CLAIM_HELD, "held", retry_after_ms=2_500, holder="h")
    status, headers, body = rendered(lambda responder: responder.render_error("req_1", refused, 5))
    assert status == "HTTP/1.1 409 Conflict"
    assert (headers["Retry-After"], headers["X-Raft-Index"]) == ("3", "5/0")
    assert json.loads(body) == {
        "error": {"code": "CLAIM_HELD", "message": "held", "details": {"holder": "h"}, "requestId": "req_1"}
    }
    assert with_request_id(error_outcome(ApiError(STALE_CLAIM), 1, 0).body, 'a"b').endswith(b',"requestId":"a\\"b"}}')


@pytest.mark.parametrize(
    ("refused", "seconds", "ms"),
    [
        (ApiError(RATE_LIMITED), "1", "1000"),
        (ApiError(UNAVAILABLE), "1", "500"),
        (ApiError(RATE_LIMITED, retry_after_ms=0), "1", "50"),
        (ApiError(CLAIM_HELD, retry_after_ms=1_234), "2", "1234"),
        (ApiError(CLAIM_HELD, retry_after_ms=3_600_000), "30", "30000"),
        (ApiError(CLAIM_HELD), None, None),
        (ApiError(STALE_CLAIM), None, None),
    ],
)
def test_retry_after_is_given_in_seconds_and_milliseconds(
    refused: ApiError, seconds: str | None, ms: str | None
) -> None:
    _, headers, _ = rendered(lambda responder: responder.render_error("r", refused, 0))
    assert (headers.get("Retry-After"), headers.get("Retry-After-Ms")) == (seconds, ms)


def test_405_has_allow_and_401_has_www_authenticate() -> None:
    refused = ApiError(METHOD_NOT_ALLOWED, "no", allow=["GET", "POST"])
    assert rendered(lambda responder: responder.render_error("r", refused, 0))[1]["Allow"] == "GET, POST"
    refused = ApiError(UNAUTHENTICATED)
    _, headers, _ = rendered(lambda responder: responder.render_error("r", refused, 0))
    assert headers["WWW-Authenticate"] == "Bearer"
    assert "X-Raft-Index" not in headers


def test_renders_connection_close_and_head_responses() -> None:
    page = Page(200, "text/plain", b"hello")
    _, headers, body = rendered(lambda responder: responder.render("r", page, keep_alive=False, with_body=False))
    assert (headers["Connection"], headers["Content-Length"], body) == ("close", "5", b"")
