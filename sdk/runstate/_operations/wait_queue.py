"""Places in the lines of quotas and pools, which last longer than a request: whoever has one is served in his turn.

A place is given up by whoever no longer waits, also when nobody heard that there is one; only that of a process that
died stays until its time is up. For the private loop alone.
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

WAITER_TTL_SECONDS = (5, 3600)  # for which the server keeps a place
TTL_MARGIN_SECONDS = 2  # by which it is kept longer than its owner waits, who gives it up himself

Waiter = Mapping[str, Any]  # as the cluster shows it


@dataclass(frozen=True)
class WaitQueue:
    """The line of a quota or a pool, as one run sees it.

    what: names the thing for people. path: of the thing. places: where its places are, such as `/permit-waiters`.
    """

    space: Space
    label: str
    path: str
    waiters_path: str
    scope_id: str

    def body(self, units: int) -> dict[str, Any]:
        """Of a request for units."""
        return {"scopeId": self.scope_id, "holder": self.space.session.holder, "units": units}

    async def wait(self, units: int, until: float) -> Waiter:
        """Stand in line once, at most until that moment of the loop's time; the place as it ended, or was served.

        One that ended otherwise than by being served, before its time, was cancelled by somebody or by the server.
        Asking anew tells whether the run has ended, or there can never be so many units.
        """
        left = until - asyncio.get_running_loop().time()
        shortest, longest = WAITER_TTL_SECONDS
        body = {**self.body(units), "ttlSeconds": math.ceil(min(max(left + TTL_MARGIN_SECONDS, shortest), longest))}
        joined = await create_or_undo(self.space, f"{self.path}/wait", body, lambda reply: self.abandon(reply.body))
        place: Waiter = joined.body
        if not _is_waiting(place):
            return place
        try:
            place = await poll_while(self.space, f"{self.waiters_path}/{place['waiterId']}", _is_waiting, until)
            return await self._leave(place) if _is_waiting(place) else place
        except BaseException:
            private_loop().spawn(self.abandon(place))
            raise

    async def abandon(self, place: Waiter) -> None:
        """Give up a place, and what may be set aside for it. What it was given stays given. Raises nothing."""
        what = f"{self.label}: the place {place['waiterId']} in its line is not given up before its time"
        await send_with_retries(lambda: self._leave(place), what)

    async def _leave(self, place: Waiter) -> Waiter:
        """The answer says whether it was served just before."""
        return (await self.space.request("POST", f"{self.waiters_path}/{place['waiterId']}/cancel")).body


def _is_waiting(place: Waiter) -> bool:
    return bool(place["state"] == "WAITING")
