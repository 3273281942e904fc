"""Send many operations in a few batch requests. Each operation succeeds or fails independently."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from runstate._session.session import Space
from runstate._transport.retrying import BUSY_CODES, encode_json
from runstate.codes import refusal

BATCH_OPERATIONS = 256
BATCH_BYTES = 1_000_000  # the server accepts 1 MiB; the remainder is for the enclosing JSON
BACKOFF_SECONDS = (0.25, 5.0)


async def send_batch(space: Space, calls: Sequence[tuple[str, Mapping[str, Any]]]) -> list[dict[str, Any]]:
    """POST all calls and return their response bodies in order. Run this on the private loop.

    Each call is a path relative to the space and a body, and must be idempotent. Calls rejected because the cluster is
    busy are retried until none has been accepted for the client's `timeout`. The first error is raised after all calls
    have an outcome.
    """
    time = asyncio.get_running_loop().time
    until, pause = time() + space.session.config.timeout, BACKOFF_SECONDS[0]
    results: dict[int, dict[str, Any]] = {}
    requests = [{"method": "POST", "path": path, "body": body} for path, body in calls]
    pending = list(range(len(requests)))
    while pending:
        for part in _split([encode_json(requests[position]) for position in pending]):
            operations = [requests[pending[index]] for index in part]
            reply = await space.request("POST", "/batch", {"operations": operations})
            results.update(zip([pending[index] for index in part], reply.body["results"], strict=True))
        sent, pending = len(pending), [position for position in pending if _is_busy(results[position])]
        if len(pending) < sent:
            until, pause = time() + space.session.config.timeout, BACKOFF_SECONDS[0]
        if pending and time() > until:
            break
        if pending:
            await asyncio.sleep(pause * random.uniform(1.0, 1.25))
            pause = min(2 * pause, BACKOFF_SECONDS[1])
    for _, result in sorted(results.items()):
        if result["status"] >= 400:
            raise refusal(result)
    return [results[position]["body"] for position in range(len(requests))]


def _is_busy(result: Mapping[str, Any]) -> bool:
    return result["status"] >= 400 and result["body"]["error"]["code"] in BUSY_CODES


def _split(operations: Sequence[bytes]) -> Iterator[range]:
    """Yield index ranges that fit the count and size limits of one request."""
    start = size = 0
    for index, operation in enumerate(operations):
        if index - start == BATCH_OPERATIONS or (size and size + len(operation) > BATCH_BYTES):
            yield range(start, index)
            start, size = index, 0
        size += len(operation) + 1
    yield range(start, len(operations))
