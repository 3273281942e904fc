"""The one retry loop above the transport, which gives up after the client's `timeout`. For the private loop only."""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections.abc import Awaitable, Callable

from runstate._core.runtime.loop import private_loop
from runstate._core.transport.http import SHED_CODE
from runstate.errors import RunstateError, is_transient

BUSY_CODES = frozenset({"RATE_LIMITED", SHED_CODE, "CONCURRENCY_LIMITED", "BACKLOG_FULL"})
BUSY_PAUSES = (0.25, 5.0)
WAIT_PAUSES = (0.25, 10.0)

logger = logging.getLogger("runstate")


async def retry[T](
    send: Callable[[], Awaitable[T]],
    when: Callable[[RunstateError], bool],
    pauses: tuple[float, float],
    until: float = math.inf,
    on_retry: Callable[[RunstateError], None] | None = None,
) -> T:
    """Return the result of an idempotent request, or raise the error that ends its retries.

    Args:
        send: Sends the request.
        when: Says whether to retry after an error. It must reject that of a closed client, as `is_transient` does.
        pauses: The first pause and the longest, in seconds. A pause follows `Retry-After`, or else doubles.
        until: The loop time after which no retry starts.
        on_retry: Called before each pause.
    """
    pause, longest = pauses
    while True:
        try:
            return await send()
        except RunstateError as error:
            wait = min(error.retry_after or pause, longest) * random.uniform(1.0, 1.25)
            if not when(error) or asyncio.get_running_loop().time() + wait > until:
                raise
            if on_retry is not None:
                on_retry(error)
        await private_loop().pause(wait)
        pause = min(2 * pause, longest)


async def retry_transient[T](
    send: Callable[[], Awaitable[T]], until: float = math.inf, warn: Callable[[str], None] = logger.warning
) -> T:
    """Retry a request of a wait, because the awaited work continues on other machines during an outage."""
    failure = "request failed while waiting, retrying"
    return await retry(send, is_transient, WAIT_PAUSES, until, lambda error: warn(f"{failure}: {error}"))


async def retry_busy[T](send: Callable[[float], Awaitable[T]], seconds: float) -> T:
    """Retry for `seconds` while the cluster is busy. `send` takes the `busy_until` of its request."""
    time = asyncio.get_running_loop().time
    until, first = time() + seconds, True

    def is_busy(error: RunstateError) -> bool:
        nonlocal until, first
        if first and error.code != SHED_CODE:
            until = time() + seconds  # the wait for the write limit does not count
        first = False
        return error.code in BUSY_CODES and time() + (error.retry_after or 0.0) <= until

    return await retry(lambda: send(until), is_busy, BUSY_PAUSES)
