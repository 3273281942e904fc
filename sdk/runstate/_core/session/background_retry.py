"""Finish requests in the background after an outage or a cancellation. For the private loop only.

`create_or_undo` is for requests that take a resource away from other clients. If the caller never sees the response,
the effect is undone. `send_with_retries` is for releases, which are retried while the cluster is unavailable.
`send_charge` is for records of what was used, which are retried until the cluster accepts them.
`end_in_time` keeps the first attempt of either from holding up work that is about to lose its lease.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any

from runstate._core.runtime.loop import private_loop
from runstate._core.runtime.reporting import report
from runstate._core.session.lease import spare_seconds
from runstate._core.session.retry import retry
from runstate._core.session.session import Space
from runstate._core.transport.retrying import Reply
from runstate.errors import RunstateError, UnavailableError, is_transient

PAUSES = (1.0, 30.0)
CHECK_SECONDS = 1.0  # a renewal can also bring the end of a lease forward
RELEASE_SECONDS = 900.0  # how long a release is retried
LASTING_CODES = ("OPERATIONS_EXHAUSTED", "SPACE_SUSPENDED")  # these end too, but too late for a caller that waits

logger = logging.getLogger("runstate")

Call = Callable[[], Coroutine[Any, Any, object]]


async def create_or_undo(
    space: Space,
    path: str,
    body: Mapping[str, Any],
    undo: Callable[[Reply], Coroutine[Any, Any, None]],
    *,
    reversible: bool = True,
    busy_until: float = math.inf,
) -> Reply:
    """POST a request that creates something.

    If the caller is cancelled or the outcome is unknown, a background task resends the request with the same
    idempotency key and passes the response to `undo`. If `undo` cannot reverse all of it, set `reversible` to False.
    The key is then withdrawn first, so that resending a request that never arrived has no effect. For `busy_until`,
    see `Transport.request`.
    """
    space = space.pin()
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
        reply = await space.request("POST", path, body, idempotency_key=key, busy_until=busy_until)
    except (asyncio.CancelledError, UnavailableError) as error:
        # A request that was never sent, or only shed, needs no undoing.
        if error.outcome_unknown if isinstance(error, UnavailableError) else space.is_in_doubt(key):
            private_loop().spawn(send_with_retries(replay_and_undo, f"failed to undo an abandoned POST {path}"))
        raise
    space.acknowledge(key)
    return reply


async def end_in_time(ending: Callable[[], Awaitable[None]]) -> None:
    """Wait for a release or a charge, but leave it to the background if the calling work is about to lose its lease.

    In an outage, that work could otherwise return only after its signal, and its result would be discarded.
    """
    if spare_seconds() == math.inf:
        await ending()
        return
    task = asyncio.ensure_future(ending())
    try:
        while not task.done() and (seconds := spare_seconds()) > 0:
            await asyncio.wait([task], timeout=min(seconds, CHECK_SECONDS))
    finally:
        if not task.done():
            private_loop().spawn(asyncio.wait_for(task, None))  # logs a failure, and delays shutdown
    if task.done():
        task.result()


async def send_with_retries(call: Call, failure: str) -> None:
    """Make an idempotent call once, and retry it in the background if the cluster is unavailable.

    `failure` is the start of the warning that is logged, instead of raising, if the call finally fails.
    """
    until = asyncio.get_running_loop().time() + RELEASE_SECONDS
    await _send(
        call, failure, lambda error: isinstance(error, UnavailableError) and is_transient(error), until, logger.warning
    )


async def send_charge(call: Callable[[bool], Coroutine[Any, Any, object]], failure: str) -> None:
    """Record what was used. After an outage or a temporary rejection, retry in the background until the client closes.

    Args:
        call: Sends the request. Its argument says whether an earlier attempt may have been applied.
        failure: The start of the warning that is logged, instead of raising, if the call is delayed or fails. It
            is printed if logging is not configured, because it may be the only record of the charge.
    """
    in_doubt = False

    def is_temporary(error: RunstateError) -> bool:
        nonlocal in_doubt
        in_doubt |= isinstance(error, UnavailableError) and error.outcome_unknown
        return is_transient(error) or error.code in LASTING_CODES

    try:
        error = await _send(lambda: call(in_doubt), failure, is_temporary, math.inf, report)
    except asyncio.CancelledError:
        report(f"{failure}: the request was interrupted before the cluster confirmed it")
        raise
    if error is not None:
        report(f"{failure}, retrying while the client is open: {error}")


async def _send(
    call: Call, failure: str, when: Callable[[RunstateError], bool], until: float, warn: Callable[[str], None]
) -> RunstateError | None:
    """Make the first attempt. Return its error if retries follow in the background."""

    async def resend() -> None:
        try:
            await private_loop().pause(PAUSES[0])
            await retry(call, when, PAUSES, until)
        except RunstateError as error:
            warn(f"{failure}: {error}")
        except asyncio.CancelledError:
            warn(f"{failure}: the process is exiting")
            raise

    try:
        await call()
    except RunstateError as error:
        if when(error):
            private_loop().spawn(resend())
            return error
        warn(f"{failure}: {error}")
    return None
