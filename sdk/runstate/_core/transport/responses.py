"""Interpret the responses of nodes, and the error pages of proxies."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from runstate._core.transport.http import Response
from runstate.codes import map_error
from runstate.errors import RunstateError

# A node can send these without consulting the log, so they say nothing about an earlier attempt.
_LOCAL_CODES = frozenset({"RATE_LIMITED", "RESOURCE_EXHAUSTED"})
_CODES_OF_STATUS = {401: "UNAUTHENTICATED", 403: "FORBIDDEN", 404: "NOT_FOUND", 405: "METHOD_NOT_ALLOWED"}
_CODES_OF_STATUS |= {409: "CONFLICT", 429: "RATE_LIMITED", 500: "INTERNAL"}
_CODES_OF_STATUS |= dict.fromkeys((400, 413, 414, 431), "VALIDATION_FAILED")


def is_inconclusive(response: Response, in_doubt: bool, attempt: int) -> bool:
    """Return whether an error response leaves the request's outcome open.

    Some proxies report a lost response with a status of their own, such as 524. After an attempt that may have been
    applied, a page is conclusive only if it rejects the request as invalid, and thus would have rejected that one too.
    """
    if response.status < 300:
        return False
    if envelope := _envelope(response):
        return attempt > 1 and str(envelope.get("code")) in _LOCAL_CODES
    return response.status > 504 or (in_doubt and _CODES_OF_STATUS.get(response.status) != "VALIDATION_FAILED")


def _envelope(response: Response) -> dict[str, Any]:
    """Return the `error` object of a response, which is empty if it came from a proxy or load balancer."""
    envelope = (parse_body(response) or {}).get("error")
    return envelope if isinstance(envelope, dict) else {}


def response_error(response: Response) -> RunstateError:
    envelope = _envelope(response)
    code = envelope.get("code") or _CODES_OF_STATUS.get(response.status, "UNAVAILABLE")
    message = envelope.get("message") or _describe_status(response)
    return map_error(
        str(code),
        response.status,
        str(message),
        envelope.get("requestId") or response.headers.get("X-Request-Id"),
        _retry_after(response.headers),
        details=envelope.get("details"),
    )


def _describe_status(response: Response) -> str:
    """Describe an error response that is not a node's."""
    text = f"HTTP status {response.status}"
    if response.status < 400:
        return f"{text}: redirected to {response.headers.get('Location')}; set the endpoint to the final URL"
    if response.status == 413:
        return f"{text}: a proxy rejected the body as too large; send less, or raise the proxy's limit to 1 MiB"
    return f"{text} from a proxy or another server, not from a node"


def parse_body(response: Response) -> dict[str, Any] | None:
    if not isinstance(response.body, bytes):
        return response.body
    try:
        body = json.loads(response.body)
    except ValueError:
        return None
    return body if isinstance(body, dict) else None


def _retry_after(headers: Mapping[str, str]) -> float | None:
    """Return the most exact wait, in seconds. A date is ignored, because the local clock may be wrong."""
    for name, per_second in (("Retry-After-Ms", 1000), ("Retry-After", 1)):
        with suppress(ValueError):
            if 0 <= (seconds := float(headers.get(name, "")) / per_second) < math.inf:
                return seconds
    return None
