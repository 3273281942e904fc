"""Units of a quota: taken at once, or in its line, where the server serves who came first.

Units that were given are spent, whoever wanted them.
"""

from __future__ import annotations

import asyncio
from typing import TypedDict, cast

from runstate._operations.wait_queue import WaitQueue
from runstate._session.session import Space
from runstate.errors import TimeoutError


class Consumption(TypedDict):
    """Units that were taken. windowStart: RFC 3339. remaining: what the window had left afterwards."""

    consumptionId: str
    units: int
    windowStart: str
    remaining: int


def quota_wait_queue(space: Space, what: str, path: str, scope_id: str) -> WaitQueue:
    """As `Line` has it."""
    return WaitQueue(space, what, path, "/allowance-waiters", scope_id)


async def take_now(line: WaitQueue, units: int) -> Consumption:
    """Take units that are there. Raises RateLimitError when they are not, or others wait for some."""
    return cast(Consumption, (await line.space.request("POST", f"{line.path}/consume", line.body(units))).body)


async def wait_and_take(line: WaitQueue, units: int, timeout_ms: float) -> str:
    """Take units as soon as they are there and nobody is before; the id of what was consumed.

    Raises TimeoutError when that is not within timeout_ms.
    """
    time = asyncio.get_running_loop().time
    until = time() + timeout_ms / 1000
    while True:
        place = await line.wait(units, until)
        if place["state"] == "GRANTED":
            return str(place["consumptionId"])
        if time() >= until:
            text = f"{line.label}: {units} {'unit' if units == 1 else 'units'} did not come within {timeout_ms:g} ms"
            raise TimeoutError(text, code="WAIT_TIMEOUT")
