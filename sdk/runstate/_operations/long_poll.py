"""Wait for a state change with repeated long polls. For the private loop only.

Transient errors do not end the wait, because the awaited work continues on other machines during an outage.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Any, TypeVar

from runstate._session.session import Space
from runstate.errors import RunstateError, is_transient

T = TypeVar("T")

LONG_POLL_SECONDS = 30.0  # the server's limit on a long poll
EARLY_SECONDS = 0.5  # a long poll that returns this much too early came from a node that is shutting down
BACKOFF_SECONDS = (0.25, 10.0)  # initial and maximum delay after a transient error

logger = logging.getLogger("runstate")


async def retry_transient(
    send: Callable[[], Coroutine[Any, Any, T]], until: float = math.inf, warn: Callable[[str], None] = logger.warning
) -> T:
    """Return the result of an idempotent request, retrying transient errors with exponential backoff.

    The error is raised if the next retry would start after the loop time `until`.
    """
    time = asyncio.get_running_loop().time
    pause, longest = BACKOFF_SECONDS
    while True:
        try:
            return await send()
        except RunstateError as error:
            wait = (error.retry_after or pause) * random.uniform(1.0, 1.25)
            if not is_transient(error) or time() + wait > until:
                raise
            warn(f"request failed while waiting, retrying: {error}")
            await asyncio.sleep(wait)
            pause = min(2 * pause, longest)


async def poll_while(
    space: Space, path: str, waits: Callable[[Mapping[str, Any]], bool], until: float, **query: Any
) -> Mapping[str, Any]:
    """Long-poll `path` while `waits(body)` is true, until the loop time `until` at most. Return the last body."""
    time = asyncio.get_running_loop().time
    while True:
        seconds = min(max(until - time(), 0.0), LONG_POLL_SECONDS)
        held_until = time() + seconds
        parameters = {**query, "waitMs": math.ceil(seconds * 1000)}
        reply = await retry_transient(
            partial(space.request, "GET", path, query=parameters, long_poll_seconds=seconds, busy_until=until), until
        )
        if not waits(reply.body) or time() >= until:
            return reply.body
        if held_until - time() > EARLY_SECONDS:
            await asyncio.sleep(random.uniform(0.05, 0.2))
