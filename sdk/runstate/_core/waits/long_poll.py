"""Wait for a state change with repeated long polls. For the private loop only.

Transient errors do not end the wait, because the awaited work continues on other machines during an outage.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from runstate._core.session.retry import retry_transient
from runstate._core.session.session import Space
from runstate._core.work.job_context import until_attempt_ends

LONG_POLL_SECONDS = 30.0  # the server's limit on a long poll
EARLY_SECONDS = 0.5  # a long poll that returns this much too early came from a node that is shutting down


async def poll_while(
    space: Space, path: str, waits: Callable[[Mapping[str, Any]], bool], until: float, **query: Any
) -> Mapping[str, Any]:
    """Long-poll `path` while `waits(body)` is true, until the loop time `until` at most. Return the last body."""
    time = asyncio.get_running_loop().time
    while True:
        seconds = min(max(until - time(), 0.0), LONG_POLL_SECONDS)
        held_until = time() + seconds
        parameters = {**query, "waitMs": math.ceil(seconds * 1000)}
        send = partial(space.request, "GET", path, query=parameters, long_poll_seconds=seconds, busy_until=until)
        with until_attempt_ends():
            reply = await retry_transient(send, until)
        if not waits(reply.body) or time() >= until:
            return reply.body
        if held_until - time() > EARLY_SECONDS:
            await asyncio.sleep(random.uniform(0.05, 0.2))
