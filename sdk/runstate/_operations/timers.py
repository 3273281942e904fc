"""What the handles of timers and the verb `sleep` do with a timer: arm it, wait for it, take what it fired.

For the private loop alone.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from runstate._operations.background_retry import create_or_undo, send_with_retries
from runstate._operations.long_poll import poll_while
from runstate._session.session import Space
from runstate._transport.retrying import Reply, quote_segment
from runstate.errors import ConflictError, DeadlineExceededError, RunstateError, ScopeCancelledError, TimeoutError

Timer = Mapping[str, Any]  # as the cluster shows it


async def arm(space: Space, scope_id: str, name: str | None, when: Mapping[str, Any]) -> Timer:
    """A new timer, or the one of that name. when: its settings, by their names on the wire."""
    body = {"scopeId": scope_id, **when}
    if name is not None:
        return (await space.request("PUT", f"/timers/by-name/{quote_segment(name)}", body)).body

    async def take_back(reply: Reply) -> None:
        await disarm(space, reply.body)

    return (await create_or_undo(space, "/timers", body, take_back)).body


async def disarm(space: Space, timer: Timer) -> None:
    """Cancel a timer that nobody took. One that has a name is everybody's, and stays."""
    if "name" not in timer:
        await send_with_retries(lambda: change(space, timer["id"], "cancel"), f"timer {timer['id']} is not cancelled")


async def wait_fired(space: Space, timer_id: str, until: float) -> Timer:
    """Wait until the timer has fired, and take that. until: by the time of the private loop.

    Raises TimeoutError, StoppedError when its run has ended, ConflictError when it was cancelled.
    """
    while True:
        timer = await poll_while(
            space, f"/timers/{quote_segment(timer_id)}", lambda found: found["state"] == "ARMED", until
        )
        if timer["state"] == "ARMED":
            raise TimeoutError(f"timer {timer_id} has not fired in time", code="WAIT_TIMEOUT")
        if timer["state"] == "CANCELLED":
            raise await _cancellation_error(space, timer)
        if timer["state"] != "FIRED":
            return timer
        try:
            await change(space, timer_id, "ack", {"token": timer["token"]})
        except ConflictError:
            continue  # others took it long ago, or it was cancelled
        return timer


async def change(space: Space, timer_id: str, how: str, body: Mapping[str, Any] | None = None) -> Timer:
    """how: `ack` or `cancel`."""
    return (await space.request("POST", f"/timers/{quote_segment(timer_id)}/{how}", body)).body


async def _cancellation_error(space: Space, timer: Timer) -> RunstateError:
    state = (await space.request("GET", f"/scopes/{quote_segment(timer['scopeId'])}")).body["effective"]
    if state == "ACTIVE":
        return ConflictError(f"timer {timer['id']} was cancelled")
    return (DeadlineExceededError if state == "EXPIRED" else ScopeCancelledError)(f"the run is {state.lower()}")
