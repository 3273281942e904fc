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

from runstate._operations.background_retry import make, tell
from runstate._operations.long_poll import polled
from runstate._runtime.loop import private_loop
from runstate._session.session import Space

PLACE_SECONDS = (5, 3600)  # for which the server keeps a place
SPARE_SECONDS = 2  # by which it is kept longer than its owner waits, who gives it up himself

Place = Mapping[str, Any]  # as the cluster shows it


@dataclass(frozen=True)
class Line:
    """The line of a quota or a pool, as one run sees it.

    what: names the thing for people. path: of the thing. places: where its places are, such as `/permit-waiters`.
    """

    space: Space
    what: str
    path: str
    places: str
    scope_id: str

    def body(self, units: int) -> dict[str, Any]:
        """Of a request for units."""
        return {"scopeId": self.scope_id, "holder": self.space.core.holder, "units": units}

    async def stand(self, units: int, until: float) -> Place:
        """Stand in line once, at most until that moment of the loop's time; the place as it ended, or was served.

        One that ended otherwise than by being served, before its time, was cancelled by somebody or by the server.
        Asking anew tells whether the run has ended, or there can never be so many units.
        """
        left = until - asyncio.get_running_loop().time()
        shortest, longest = PLACE_SECONDS
        body = {**self.body(units), "ttlSeconds": math.ceil(min(max(left + SPARE_SECONDS, shortest), longest))}
        joined = await make(self.space, f"{self.path}/wait", body, lambda reply: self.abandon(reply.body))
        place: Place = joined.body
        if not _waits(place):
            return place
        try:
            place = await polled(self.space, f"{self.places}/{place['waiterId']}", _waits, until)
            return await self._leave(place) if _waits(place) else place
        except BaseException:
            private_loop().background(self.abandon(place))
            raise

    async def abandon(self, place: Place) -> None:
        """Give up a place, and what may be set aside for it. What it was given stays given. Raises nothing."""
        what = f"{self.what}: the place {place['waiterId']} in its line is not given up before its time"
        await tell(lambda: self._leave(place), what)

    async def _leave(self, place: Place) -> Place:
        """The answer says whether it was served just before."""
        return (await self.space.request("POST", f"{self.places}/{place['waiterId']}/cancel")).body


def _waits(place: Place) -> bool:
    return bool(place["state"] == "WAITING")
