"""Long polls: the server holds a question until it has an answer, and is asked again while its caller waits.

Who waits for what others do has lost nothing when no node answers for a while: that is no reason to give up.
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
from runstate.errors import RunstateError, passes

T = TypeVar("T")

HOLD_SECONDS = 30.0  # for which the server keeps a question at most
EARLY_SECONDS = 0.5  # an answer that comes sooner than asked for, by more than this, is of a node that goes
BACKOFF_SECONDS = (0.25, 10.0)  # after a failure that passes by itself, and at most after many of them

logger = logging.getLogger("runstate")


async def retry_transient(ask: Callable[[], Coroutine[Any, Any, T]], until: float = math.inf) -> T:
    """The answer to a question that may be asked again, which it is for as long as what keeps it away passes by itself.

    until: by the time of the private loop, on which this runs. What keeps the answer away then is raised.
    """
    time = asyncio.get_running_loop().time
    pause, longest = BACKOFF_SECONDS
    while True:
        try:
            return await ask()
        except RunstateError as error:
            wait = (error.retry_after or pause) * random.uniform(1.0, 1.25)
            if not passes(error) or time() + wait > until:
                raise
            logger.warning("waiting goes on: %s", error)
            await asyncio.sleep(wait)
            pause = min(2 * pause, longest)


async def poll_while(
    space: Space, path: str, waits: Callable[[Mapping[str, Any]], bool], until: float, **query: Any
) -> Mapping[str, Any]:
    """The first answer that does not say that something still `waits`, or the last one before that moment.

    until: by the time of the private loop, on which this runs.
    """
    time = asyncio.get_running_loop().time
    while True:
        seconds = min(max(until - time(), 0.0), HOLD_SECONDS)
        held_until = time() + seconds
        asked = {**query, "waitMs": math.ceil(seconds * 1000)}
        reply = await retry_transient(partial(space.request, "GET", path, query=asked, hold_seconds=seconds), until)
        if not waits(reply.body) or time() >= until:
            return reply.body
        if held_until - time() > EARLY_SECONDS:
            await asyncio.sleep(random.uniform(0.05, 0.2))
