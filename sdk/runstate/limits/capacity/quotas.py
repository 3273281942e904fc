"""Take units from a quota: immediately, through its FIFO wait queue, or as an estimate that is corrected later.

Except for an estimate, granted units are spent, even if the caller was cancelled in the meantime. A waiter keeps its
position across requests. The client cancels it when its caller stops waiting, even if the response that created it was
lost. Only the waiter of a dead process stays until its TTL ends.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal, TypedDict, cast

from runstate._core.resources.lookup import ResourceRef, put_by_name
from runstate._core.runtime.loop import private_loop
from runstate._core.session.background_retry import create_or_undo, send_with_retries
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.waits.long_poll import poll_while
from runstate._core.work.job_context import waiter_fields
from runstate.errors import TimeoutError, ValidationError
from runstate.limits.holds import Hold, acquire_hold

UNITS_MAX = 2**53 - 1  # in one request
WAITER_TTL_SECONDS = (5, 3600)  # minimum and maximum
TTL_MARGIN_SECONDS = 2  # the waiter outlives the caller's timeout, so that the client cancels it first

Mode = Literal["FIXED", "SLIDING", "TOKEN_BUCKET"]

Waiter = Mapping[str, Any]  # the server's JSON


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


async def take_now(
    space: Space, run_id: str, quota: ResourceRef, units: int, busy_until: float = math.inf
) -> Consumption:
    """Take units without waiting. Raises RateLimitError if too few are left or other clients are waiting."""
    body = drop_none(scopeId=run_id, holder=space.session.holder, units=units, key=quota.key)
    reply = await space.request("POST", f"{await quota.path(space)}/consume", body, busy_until=busy_until)
    return cast(Consumption, reply.body)


async def wait_and_take(space: Space, run_id: str, quota: ResourceRef, units: int, timeout_ms: float, noun: str) -> str:
    """Wait in FIFO order until the units are granted, and return the consumption ID.

    Raises TimeoutError after `timeout_ms`. `noun` is what messages call the quota.
    """
    path, label, time = f"{await quota.path(space)}/wait", f"{noun} {quota}", asyncio.get_running_loop().time
    body = drop_none(scopeId=run_id, holder=space.session.holder, units=units, key=quota.key)
    body |= waiter_fields(space)
    until = time() + timeout_ms / 1000
    # If a client or the server cancels the waiter, joining again shows whether the run has ended or the request exceeds
    # the quota's limit.
    while (waiter := await _wait(space, path, body, label, until))["state"] != "GRANTED":
        if time() >= until:
            text = f"{label}: failed to take {units} {'unit' if units == 1 else 'units'} within {timeout_ms:g} ms"
            raise TimeoutError(f"{text}; retry, or allow a longer timeout", code="WAIT_TIMEOUT")
    return str(waiter["consumptionId"])


async def _wait(space: Space, path: str, body: Mapping[str, Any], label: str, until: float) -> Waiter:
    """Join the wait queue once, wait until the loop time `until` at most, and return the waiter's last state."""

    async def leave(waiter: Waiter) -> Waiter:
        """Cancel a waiter, which frees any units reserved for it. The response shows whether it was granted first."""
        return (await space.request("POST", f"/allowance-waiters/{waiter['waiterId']}/cancel")).body

    async def abandon(waiter: Waiter) -> None:
        failure = f"{label}: failed to cancel waiter {waiter['waiterId']}, so it stays queued until it expires"
        await send_with_retries(lambda: leave(waiter), failure)

    shortest, longest = WAITER_TTL_SECONDS
    ttl = math.ceil(min(max(until - asyncio.get_running_loop().time() + TTL_MARGIN_SECONDS, shortest), longest))
    joined = await create_or_undo(
        space, path, {**body, "ttlSeconds": ttl}, lambda reply: abandon(reply.body), busy_until=until
    )
    waiter: Waiter = joined.body
    if not _is_waiting(waiter):
        return waiter
    try:
        waiter = await poll_while(space, f"/allowance-waiters/{waiter['waiterId']}", _is_waiting, until)
        return await leave(waiter) if _is_waiting(waiter) else waiter
    except BaseException:
        private_loop().spawn(abandon(waiter))
        raise


def _is_waiting(waiter: Waiter) -> bool:
    return bool(waiter["state"] == "WAITING")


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
