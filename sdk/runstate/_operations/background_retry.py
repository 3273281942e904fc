"""Finish requests in the background after an outage or a cancellation. For the private loop only.

`create_or_undo` is for requests that take a resource away from other clients. If the caller never sees the response,
the effect is undone. `send_with_retries` is for releases and charges, which are retried while the cluster is
unavailable.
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
CHARGE_RETRY_SECONDS = (1.0, 5.0, *[30.0] * 2880)  # a charge outlasts an outage of a day

logger = logging.getLogger("runstate")

Call = Callable[[], Coroutine[Any, Any, object]]


async def create_or_undo(
    space: Space,
    path: str,
    body: Mapping[str, Any],
    undo: Callable[[Reply], Coroutine[Any, Any, None]],
    *,
    reversible: bool = True,
) -> Reply:
    """POST a request that creates something.

    If the caller is cancelled or the outcome is unknown, a background task resends the request with the same
    idempotency key and passes the response to `undo`. If `undo` cannot reverse all of it, set `reversible` to False.
    The key is then withdrawn first, so that resending a request that never arrived has no effect.
    """
    key = space.new_key()

    async def replay_and_undo() -> None:
        try:
            if not reversible:
                await space.request("POST", "/messages/withdraw", {"idempotencyKey": key})
            created = await space.request("POST", path, body, idempotency_key=key)  # replays the missed response
        except UnavailableError:
            raise
        except RunstateError as error:
            logger.debug("POST %s created nothing to undo: %s", path, error)
        else:
            await undo(created)

    try:
        reply = await space.request("POST", path, body, idempotency_key=key)
    except (asyncio.CancelledError, UnavailableError) as error:
        if not isinstance(error, UnavailableError) or error.outcome_unknown:
            private_loop().spawn(send_with_retries(replay_and_undo, f"failed to undo an abandoned POST {path}"))
        raise
    space.acknowledge(key)
    return reply


async def send_with_retries(call: Call, failure: str, pauses: Sequence[float] = RETRY_SECONDS) -> None:
    """Make an idempotent call once, and retry it in the background if the cluster is unavailable.

    Args:
        call: Sends the request.
        failure: The start of the warning that is logged, instead of raising, if the call finally fails.
        pauses: The delay before each retry, in seconds.
    """
    try:
        await call()
    except UnavailableError as error:
        if pauses and passes(error):
            private_loop().spawn(_retry_later(call, failure, pauses))
        else:
            logger.warning("%s: %s", failure, error)
    except RunstateError as error:
        logger.warning("%s: %s", failure, error)


async def send_charge(call: Call, failure: str) -> None:
    """Like `send_with_retries`, for a record of what was used. It retries for longer, and warns of a delay."""
    warned = False

    async def attempt() -> None:
        nonlocal warned
        try:
            await call()
        except UnavailableError as error:
            if not warned:
                logger.warning("%s, retrying while the client is open: %s", failure, error)
            warned = True
            raise

    await send_with_retries(attempt, failure, CHARGE_RETRY_SECONDS)


async def _retry_later(call: Call, failure: str, pauses: Sequence[float]) -> None:
    await asyncio.sleep(pauses[0])
    await send_with_retries(call, failure, pauses[1:])
