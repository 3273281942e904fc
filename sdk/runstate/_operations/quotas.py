"""Take units from a quota, immediately or through its FIFO wait queue.

Granted units are spent, even if the caller was cancelled in the meantime.
"""

from __future__ import annotations

import asyncio
from typing import TypedDict, cast

from runstate._operations.wait_queue import WaitQueue
from runstate._session.session import Space
from runstate.errors import TimeoutError


class Consumption(TypedDict):
    """Units taken from a quota.

    Attributes:
        consumptionId: The ID of this consumption.
        units: The number of units taken.
        windowStart: The start of the quota's window, in RFC 3339 format.
        remaining: The units left in the window afterwards.
    """

    consumptionId: str
    units: int
    windowStart: str
    remaining: int


def quota_wait_queue(space: Space, label: str, path: str, scope_id: str) -> WaitQueue:
    """Return the wait queue of the quota at `path`."""
    return WaitQueue(space, label, path, "/allowance-waiters", scope_id)


async def take_now(queue: WaitQueue, units: int) -> Consumption:
    """Take units without waiting. Raises RateLimitError if too few are left or other clients are waiting."""
    return cast(Consumption, (await queue.space.request("POST", f"{queue.path}/consume", queue.body(units))).body)


async def wait_and_take(queue: WaitQueue, units: int, timeout_ms: float) -> str:
    """Wait in FIFO order until the units are granted, and return the consumption ID.

    Raises TimeoutError after `timeout_ms`.
    """
    time = asyncio.get_running_loop().time
    until = time() + timeout_ms / 1000
    while True:
        waiter = await queue.wait(units, until)
        if waiter["state"] == "GRANTED":
            return str(waiter["consumptionId"])
        if time() >= until:
            text = f"{queue.label}: failed to take {units} {'unit' if units == 1 else 'units'} within {timeout_ms:g} ms"
            raise TimeoutError(f"{text}; retry, or allow a longer timeout", code="WAIT_TIMEOUT")
