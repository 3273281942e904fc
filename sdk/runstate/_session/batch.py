"""Many calls in a few requests. Each is decided by itself: one may be refused and the next one succeed."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from runstate._session.session import Space
from runstate._transport.retrying import BUSY_CODES, encode_json
from runstate.codes import refusal

BATCH_OPERATIONS = 256
BATCH_BYTES = 1_000_000  # of at most 1 MiB; the rest is for what stands around the operations
BACKOFF_SECONDS = (0.25, 5.0)


async def send_batch(space: Space, calls: Sequence[tuple[str, Mapping[str, Any]]]) -> list[dict[str, Any]]:
    """POST all of them, and return the answers in their order. On the private loop.

    calls: path below the space, and body; such as may be repeated. What a cluster that is too busy refused is sent
    again, for as long as a call of the client may take. Raises the first refusal, when all have been decided.
    """
    time = asyncio.get_running_loop().time
    until, pause = time() + space.session.config.timeout, BACKOFF_SECONDS[0]
    results: dict[int, dict[str, Any]] = {}
    left = [{"method": "POST", "path": path, "body": body} for path, body in calls]
    places = list(range(len(left)))
    while places:
        for part in _split([encode_json(left[place]) for place in places]):
            operations = [left[places[index]] for index in part]
            answer = await space.request("POST", "/batch", {"operations": operations})
            results.update(zip([places[index] for index in part], answer.body["results"], strict=True))
        places = [place for place in places if _is_busy(results[place])]
        if places and time() > until:
            break
        if places:
            await asyncio.sleep(pause * random.uniform(1.0, 1.25))
            pause = min(2 * pause, BACKOFF_SECONDS[1])
    for _, result in sorted(results.items()):
        if result["status"] >= 400:
            raise refusal(result)
    return [results[place]["body"] for place in range(len(left))]


def _is_busy(result: Mapping[str, Any]) -> bool:
    return result["status"] >= 400 and result["body"]["error"]["code"] in BUSY_CODES


def _split(operations: Sequence[bytes]) -> Iterator[range]:
    """Which go together."""
    start = size = 0
    for index, operation in enumerate(operations):
        if index - start == BATCH_OPERATIONS or (size and size + len(operation) > BATCH_BYTES):
            yield range(start, index)
            start, size = index, 0
        size += len(operation) + 1
    yield range(start, len(operations))
