"""Send many operations in a few requests: as a batch, where each has its own outcome, or as a bulk operation."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any

from runstate._session.session import Space
from runstate._transport.retrying import BUSY_CODES, encode_json
from runstate.codes import refusal
from runstate.errors import RunstateError

BATCH_OPERATIONS = 256
BATCH_BYTES = 1_000_000  # the server accepts 1 MiB; the remainder is for the enclosing JSON
BACKOFF_SECONDS = (0.25, 5.0)


async def send_batch(space: Space, calls: Sequence[tuple[str, Mapping[str, Any]]]) -> list[dict[str, Any]]:
    """POST all calls and return their response bodies in order. Run this on the private loop.

    Each call is a path relative to the space and a body, and must be idempotent. Calls rejected because the cluster is
    busy are retried until none has been accepted for the client's `timeout`. The first error is raised after all calls
    have an outcome.
    """
    backoff = _Backoff(space)
    results: dict[int, dict[str, Any]] = {}
    requests = [encode_json({"method": "POST", "path": path, "body": body}) for path, body in calls]
    pending = list(range(len(requests)))
    while pending:
        sent = 0
        while sent < len(pending):
            part = pending[sent : sent + BATCH_OPERATIONS]
            operations = [requests[position] for position in part]
            count = prefix_length(operations)
            body = array_body("operations", operations[:count])
            reply = await space.request("POST", "/batch", body, busy_until=backoff.until)
            results.update(zip(part[:count], reply.body["results"], strict=True))
            sent += count
        pending = [position for position in pending if _is_busy(results[position])]
        if len(pending) < sent:
            backoff.reset()
        if pending and not await backoff.pause():
            break
    for _, result in sorted(results.items()):
        if result["status"] >= 400:
            raise refusal(result)
    return [results[position]["body"] for position in range(len(requests))]


async def submit_many(space: Space, path: str, tasks: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Send tasks to a `submit-many` operation, and return their responses in order. Run this on the private loop.

    A busy cluster or a full backlog is retried until no task has been accepted for the client's `timeout`.
    """
    backoff, count = _Backoff(space), BATCH_OPERATIONS
    encoded = [encode_json(task) for task in tasks]
    responses: list[dict[str, Any]] = []
    while len(responses) < len(encoded):
        part = encoded[len(responses) : len(responses) + count]
        body = array_body("tasks", part[: prefix_length(part)])
        try:
            reply = await space.request("POST", path, body, busy_until=backoff.until)
        except RunstateError as error:
            if error.code not in BUSY_CODES or not await backoff.pause():
                raise
        else:
            responses += reply.body["tasks"]
            count = min(2 * len(reply.body["tasks"]), BATCH_OPERATIONS)  # what the server leaves must be sent again
            backoff.reset()
    return responses


def prefix_length(items: Sequence[bytes], max_bytes: int = BATCH_BYTES) -> int:
    """Return how many of the first items fit the count and size limits of one request. It is at least 1."""
    sizes = accumulate(len(item) + 1 for item in items[:BATCH_OPERATIONS])
    return max(sum(size <= max_bytes for size in sizes), 1)


def array_body(field: str, items: Sequence[bytes]) -> bytes:
    """Return a request body whose only field is an array of encoded items."""
    return b'{"%b":[%b]}' % (field.encode(), b",".join(items))


class _Backoff:
    """The pauses between retries on a busy cluster."""

    def __init__(self, space: Space) -> None:
        self._timeout = space.session.config.timeout
        self._time = asyncio.get_running_loop().time
        self.reset()

    def reset(self) -> None:
        """Record that the cluster has accepted something."""
        self.until, self._seconds = self._time() + self._timeout, BACKOFF_SECONDS[0]

    async def pause(self) -> bool:
        """Wait before the next retry. Return False instead if nothing was accepted for the client's `timeout`."""
        if self._time() > self.until:
            return False
        await asyncio.sleep(self._seconds * random.uniform(1.0, 1.25))
        self._seconds = min(2 * self._seconds, BACKOFF_SECONDS[1])
        return True


def _is_busy(result: Mapping[str, Any]) -> bool:
    return result["status"] >= 400 and result["body"]["error"]["code"] in BUSY_CODES
