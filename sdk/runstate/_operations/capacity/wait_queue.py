"""Wait in the FIFO wait queue of a quota or pool. For the private loop only.

A waiter keeps its position across requests. The client cancels the waiter when its caller stops waiting, even if the
response that created it was lost. Only the waiter of a dead process stays until its TTL ends.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from runstate._operations.background_retry import create_or_undo, send_with_retries
from runstate._operations.long_poll import poll_while
from runstate._runtime.loop import private_loop
from runstate._session.session import Space
from runstate._transport.retrying import drop_none

WAITER_TTL_SECONDS = (5, 3600)  # minimum and maximum
TTL_MARGIN_SECONDS = 2  # the waiter outlives the caller's timeout, so that the client cancels it first

Waiter = Mapping[str, Any]  # the server's JSON


@dataclass(frozen=True)
class WaitQueue:
    """One run's access to the wait queue of a quota or pool.

    Attributes:
        space: The space.
        label: Names the resource in messages.
        path: The path of the resource.
        waiters_path: The path of its waiters, such as `/permit-waiters`.
        scope_id: The ID of the run.
        key: The key whose wait queue this is, if any.
    """

    space: Space
    label: str
    path: str
    waiters_path: str
    scope_id: str
    key: str | None = None

    def body(self, units: int) -> dict[str, Any]:
        """Return the body of a request for units."""
        return drop_none(scopeId=self.scope_id, holder=self.space.session.holder, units=units, key=self.key)

    async def wait(self, units: int, until: float) -> Waiter:
        """Join the queue once, wait until the loop time `until` at most, and return the waiter's last state.

        A waiter that ends early without a grant was cancelled by a client or by the server. Joining again shows whether
        the run has ended or the request exceeds the resource's capacity.
        """
        left = until - asyncio.get_running_loop().time()
        shortest, longest = WAITER_TTL_SECONDS
        body = {**self.body(units), "ttlSeconds": math.ceil(min(max(left + TTL_MARGIN_SECONDS, shortest), longest))}
        joined = await create_or_undo(self.space, f"{self.path}/wait", body, lambda reply: self.abandon(reply.body))
        waiter: Waiter = joined.body
        if not _is_waiting(waiter):
            return waiter
        try:
            waiter = await poll_while(self.space, f"{self.waiters_path}/{waiter['waiterId']}", _is_waiting, until)
            return await self._leave(waiter) if _is_waiting(waiter) else waiter
        except BaseException:
            private_loop().spawn(self.abandon(waiter))
            raise

    async def abandon(self, waiter: Waiter) -> None:
        """Cancel a waiter and free any units reserved for it, but not granted ones. Failures are only logged."""
        failure = f"{self.label}: failed to cancel waiter {waiter['waiterId']}, so it stays queued until it expires"
        await send_with_retries(lambda: self._leave(waiter), failure)

    async def _leave(self, waiter: Waiter) -> Waiter:
        """Cancel a waiter. The response shows whether it was granted first."""
        return (await self.space.request("POST", f"{self.waiters_path}/{waiter['waiterId']}/cancel")).body


def _is_waiting(waiter: Waiter) -> bool:
    return bool(waiter["state"] == "WAITING")
