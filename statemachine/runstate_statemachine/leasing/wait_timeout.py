"""Compute how long an acquire request may remain in a wait queue.

A request stays open for at most WAIT_MS_MAX and normally loses its position afterwards. To wait longer, a client sends
`ttlSeconds` and an idempotency key. It then receives 202 when the request times out, and a retry with the same key
resumes at the same position. A dead client delays the queue only briefly, because an unfetched reservation expires.
"""

from typing import Annotated, TypeAlias

from msgspec import Meta

from runstate_statemachine.core.context import Context
from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import WAIT_MS_MAX

WAIT_TTL_SECONDS_MAX = 86_400

WaitTtlSeconds: TypeAlias = Annotated[
    int,
    Meta(
        ge=1,
        le=WAIT_TTL_SECONDS_MAX,
        description="How long to keep the position in the wait queue across requests. "
        "Requires `waitMs` and an `Idempotency-Key` header.",
    ),
]


def timeout_ms(context: Context, wait_ms: int, ttl_seconds: int | None) -> int:
    """Return the wait timeout in lease time. Raises VALIDATION_FAILED for `ttlSeconds` without an idempotency key."""
    if ttl_seconds is None:
        return min(wait_ms, WAIT_MS_MAX)
    if context.keyed is None:
        text = "ttlSeconds: needs an Idempotency-Key header, so that a retry can resume at the same position"
        raise ApiError(VALIDATION_FAILED, text)
    context.wait_ttl_ms = ttl_seconds * 1000
    return context.wait_ttl_ms
