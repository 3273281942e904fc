"""Take units from a quota: immediately, through its FIFO wait queue, or as an estimate that is corrected later.

Except for an estimate, granted units are spent, even if the caller was cancelled in the meantime.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Any, TypedDict, cast

from runstate._operations.billing.holds import Hold, acquire_hold
from runstate._operations.capacity.wait_queue import WaitQueue
from runstate._operations.lookup import ResourceRef, put_by_name
from runstate._session.session import Space
from runstate._transport.retrying import drop_none
from runstate.errors import TimeoutError, ValidationError

UNITS_MAX = 2**53 - 1  # in one request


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


async def quota_wait_queue(space: Space, noun: str, quota: ResourceRef, scope_id: str) -> WaitQueue:
    """Return the wait queue of a quota or of one of its keys. `noun` is what messages call the quota."""
    return WaitQueue(space, f"{noun} {quota}", await quota.path(space), "/allowance-waiters", scope_id, quota.key)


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


@dataclass(frozen=True)
class HeldUnits:
    """Units that were taken as an estimate.

    Attributes:
        name: The quota's name.
        estimate: The estimate, capped at the quota's limit.
        hold: The hold on the units.
    """

    name: str
    estimate: int
    hold: Hold

    async def settle(self, total: int) -> None:
        """Replace the estimate with the units that were used. Raises nothing."""
        await self.hold.settle({"quotas": [{"name": self.name, "units": min(total, UNITS_MAX)}]})


def estimate_requirements(quota: ResourceRef, estimate: int) -> dict[str, Any]:
    """Return the requirements of a hold. An estimate of 0 holds one unit, so that it waits for an exhausted quota."""
    return {"quotas": [drop_none(name=quota.name, units=max(estimate, 1), key=quota.key)]}


async def hold_units(space: Space, scope_id: str, quota: ResourceRef, estimate: int, timeout_ms: float) -> HeldUnits:
    """Wait for the estimated units of a named quota, and hold them. See `acquire_hold` for the errors.

    An estimate above the limit holds the limit.
    """
    assert quota.name is not None
    time = asyncio.get_running_loop().time
    until = time() + timeout_ms / 1000
    while True:
        requirements = estimate_requirements(quota, estimate)
        try:
            hold = await acquire_hold(space, scope_id, requirements, label=f"limit {quota}", timeout_ms=timeout_ms)
        except ValidationError:
            limit = (await put_by_name(space, quota.kind, quota.name, {}))["unitsLimit"]  # the cached one may be stale
            if estimate <= limit:
                raise
            estimate, timeout_ms = limit, max(round((until - time()) * 1000), 0)
        else:
            return HeldUnits(quota.name, estimate, hold)
