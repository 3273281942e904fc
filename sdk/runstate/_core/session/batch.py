"""Send many operations in a few requests: as a batch, where each has its own outcome, or as a bulk operation."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any

from runstate._core.session.retry import BUSY_CODES, BUSY_PAUSES, retry_busy
from runstate._core.session.session import Space
from runstate._core.transport.encoding import encode_json
from runstate.codes import refusal

BATCH_OPERATIONS = 256
BATCH_BYTES = 1_000_000  # the server accepts 1 MiB; the remainder is for the enclosing JSON


async def send_batch(space: Space, calls: Sequence[tuple[str, Mapping[str, Any]]]) -> list[dict[str, Any]]:
    """POST all calls and return their response bodies in order. Run this on the private loop.

    Each call is a path relative to the space and a body, and must be idempotent. Calls rejected because the cluster is
    busy are retried until none has been accepted for the client's `timeout`. The first error is raised after all calls
    have an outcome.
    """
    results: dict[int, dict[str, Any]] = {}
    requests = [encode_json({"method": "POST", "path": path, "body": body}) for path, body in calls]
    pending = list(range(len(requests)))

    async def send_pending(until: float) -> list[int]:
        sent = 0
        while sent < len(pending):
            part = pending[sent : sent + BATCH_OPERATIONS]
            operations = [requests[position] for position in part]
            count = prefix_length(operations)
            body = array_body("operations", operations[:count])
            reply = await space.request("POST", "/batch", body, busy_until=until)
            results.update(zip(part[:count], reply.body["results"], strict=True))
            sent += count
        busy = [position for position in pending if _is_busy(results[position])]
        if busy == pending:
            raise refusal(results[busy[0]])
        return busy

    while pending and (pending := await retry_busy(send_pending, space.session.config.timeout)):
        await asyncio.sleep(BUSY_PAUSES[0])
    for _, result in sorted(results.items()):
        if result["status"] >= 400:
            raise refusal(result)
    return [results[position]["body"] for position in range(len(requests))]


async def submit_many(
    space: Space, path: str, tasks: Sequence[Mapping[str, Any]], fields: Mapping[str, Any] | None = None
) -> list[dict[str, Any]]:
    """Send tasks to a `submit-many` operation, and return their responses in order. Run this on the private loop.

    A busy cluster or a full backlog is retried until no task has been accepted for the client's `timeout`. `fields`
    are the other fields of each request.
    """
    count = BATCH_OPERATIONS
    encoded = [encode_json(task) for task in tasks]
    responses: list[dict[str, Any]] = []

    async def send_next(until: float) -> list[dict[str, Any]]:
        part = encoded[len(responses) : len(responses) + count]
        body = array_body("tasks", part[: prefix_length(part)], fields)
        return list((await space.request("POST", path, body, busy_until=until)).body["tasks"])

    while len(responses) < len(encoded):
        accepted = await retry_busy(send_next, space.session.config.timeout)
        responses += accepted
        count = min(2 * len(accepted), BATCH_OPERATIONS)  # what the server leaves must be sent again
    return responses


def prefix_length(items: Sequence[bytes], max_bytes: int = BATCH_BYTES) -> int:
    """Return how many of the first items fit the count and size limits of one request. It is at least 1."""
    sizes = accumulate(len(item) + 1 for item in items[:BATCH_OPERATIONS])
    return max(sum(size <= max_bytes for size in sizes), 1)


def array_body(field: str, items: Sequence[bytes], others: Mapping[str, Any] | None = None) -> bytes:
    """Return a request body with an array of encoded items, and any other fields."""
    start = encode_json(others)[:-1] + b"," if others else b"{"
    return b'%b"%b":[%b]}' % (start, field.encode(), b",".join(items))


def _is_busy(result: Mapping[str, Any]) -> bool:
    return result["status"] >= 400 and result["body"]["error"]["code"] in BUSY_CODES
