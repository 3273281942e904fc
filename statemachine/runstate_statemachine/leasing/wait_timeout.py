"""For how long somebody stands in a line by a request that acquires what the line is for.

Such a request stays open for WAIT_MS_MAX at most, and the place goes with it. Who wants to wait longer names
`ttlSeconds`, and has an idempotency key. Then the place stays when the time of the request is up, and the answer is
202: the same request with the same key goes on in it. Should its client be gone by then, nobody is held up for long,
for what the turn brings has to be fetched.
"""

from __future__ import annotations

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
        description="for how long the place in line stays over several requests; needs waitMs and an Idempotency-Key",
    ),
]


def timeout_ms(context: Context, wait_ms: int, ttl_seconds: int | None) -> int:
    """Lease time for which the caller stands in the line. Raises VALIDATION_FAILED."""
    if ttl_seconds is None:
        return min(wait_ms, WAIT_MS_MAX)
    if context.keyed is None:
        text = "ttlSeconds: needs an Idempotency-Key, by which a repeat of the request finds its place"
        raise ApiError(VALIDATION_FAILED, text)
    context.wait_ttl_ms = ttl_seconds * 1000
    return context.wait_ttl_ms
