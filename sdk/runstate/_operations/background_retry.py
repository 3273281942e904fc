"""What has to reach the cluster in the end, whatever becomes of its caller. For the private loop alone.

Two kinds of requests are like that. One that makes something which others would have to go without: when nobody saw the
answer, what it made is taken back. And one that gives something back, or says what it cost: while no node answers, it
is made again in the background.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any

from runstate._runtime.loop import private_loop
from runstate._session.session import Space
from runstate._transport.retrying import Reply
from runstate.errors import RunstateError, UnavailableError, passes

RETRY_SECONDS = (1.0, 5.0, 30.0, 120.0, 600.0)

logger = logging.getLogger("runstate")

Call = Callable[[], Coroutine[Any, Any, object]]


async def create_or_undo(
    space: Space, path: str, body: Mapping[str, Any], take_back: Callable[[Reply], Coroutine[Any, Any, None]]
) -> Reply:
    """POST what makes something. take_back: is given the answer if the caller has gone before it came."""
    key = space.new_key()

    async def unmake() -> None:
        try:
            made = await space.request("POST", path, body, idempotency_key=key)  # gets the answer that nobody saw
        except UnavailableError:
            raise
        except RunstateError as refusal:
            logger.debug("POST %s has made nothing: %s", path, refusal)
        else:
            await take_back(made)

    try:
        reply = await space.request("POST", path, body, idempotency_key=key)
    except (asyncio.CancelledError, UnavailableError) as error:
        if not isinstance(error, UnavailableError) or error.outcome_unknown:
            private_loop().spawn(send_with_retries(unmake, f"POST {path}: what it may have made is not taken back"))
        raise
    space.acknowledge(key)
    return reply


async def send_with_retries(call: Call, otherwise: str, pauses: Sequence[float] = RETRY_SECONDS) -> None:
    """Make a call that may be repeated, and on whose success nobody depends: a failure is logged, and not raised.

    otherwise: what is the case without it, for the log. pauses: seconds before each repeat while no node answers.
    """
    try:
        await call()
    except UnavailableError as error:
        if pauses and passes(error):
            private_loop().spawn(_retry_later(call, otherwise, pauses))
        else:
            logger.warning("%s: %s", otherwise, error)
    except RunstateError as refusal:
        logger.warning("%s: %s", otherwise, refusal)


async def _retry_later(call: Call, otherwise: str, pauses: Sequence[float]) -> None:
    await asyncio.sleep(pauses[0])
    await send_with_retries(call, otherwise, pauses[1:])
