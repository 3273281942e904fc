"""Timer requests, shared by timer handles and `sleep`. For the private loop only."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from runstate._core.session.background_retry import create_or_undo, send_with_retries
from runstate._core.session.session import Space
from runstate._core.transport.encoding import quote_segment
from runstate._core.transport.retrying import Reply
from runstate._core.waits.long_poll import poll_while
from runstate.errors import ConflictError, DeadlineExceededError, RunstateError, ScopeCancelledError, TimeoutError

Timer = Mapping[str, Any]  # the server's JSON


async def arm(space: Space, scope_id: str, name: str | None, when: Mapping[str, Any]) -> Timer:
    """Create a timer, or return the one with this name. `when` holds the JSON fields of its schedule."""
    body = {"scopeId": scope_id, **when}
    if name is not None:
        return (await space.request("PUT", f"/timers/by-name/{quote_segment(name)}", body)).body

    async def undo(reply: Reply) -> None:
        await disarm(space, reply.body)

    return (await create_or_undo(space, "/timers", body, undo)).body


async def disarm(space: Space, timer: Timer) -> None:
    """Cancel a timer whose caller has gone. A named timer is shared, so it is left armed."""
    if "name" not in timer:
        await send_with_retries(lambda: change(space, timer["id"], "cancel"), f"failed to cancel timer {timer['id']}")


async def wait_fired(space: Space, timer_id: str, until: float) -> Timer:
    """Wait until the timer fires, and acknowledge the firing.

    Raises:
        TimeoutError: The timer had not fired by the loop time `until`.
        StoppedError: Its run has ended.
        ConflictError: It was cancelled.
    """
    while True:
        timer = await poll_while(
            space, f"/timers/{quote_segment(timer_id)}", lambda found: found["state"] == "ARMED", until
        )
        if timer["state"] == "ARMED":
            raise TimeoutError(f"timed out waiting for timer {timer_id} to fire", code="WAIT_TIMEOUT")
        if timer["state"] == "CANCELLED":
            raise await _cancellation_error(space, timer)
        if timer["state"] != "FIRED":
            return timer
        try:
            await change(space, timer_id, "ack", {"token": timer["token"]})
        except ConflictError:
            continue  # the token is out of date, or the timer was cancelled
        return timer


async def change(space: Space, timer_id: str, how: str, body: Mapping[str, Any] | None = None) -> Timer:
    """Acknowledge or cancel a timer. `how` is `ack` or `cancel`."""
    return (await space.request("POST", f"/timers/{quote_segment(timer_id)}/{how}", body)).body


async def _cancellation_error(space: Space, timer: Timer) -> RunstateError:
    state = (await space.request("GET", f"/scopes/{quote_segment(timer['scopeId'])}")).body["effective"]
    if state == "ACTIVE":
        return ConflictError(f"timer {timer['id']} was cancelled")
    return (DeadlineExceededError if state == "EXPIRED" else ScopeCancelledError)(
        f"timer {timer['id']} was cancelled because its run is {state.lower()}"
    )
