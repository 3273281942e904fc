"""Barrier requests, shared by barrier handles and `together`. For the private loop only."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none, quote_segment
from runstate._core.waits.long_poll import poll_while
from runstate.errors import BarrierCancelledError, TimeoutError

Barrier = Mapping[str, Any]  # the server's JSON


async def create_barrier(
    space: Space, scope_id: str, name: str | None, target: int, busy_until: float = math.inf
) -> Barrier:
    """Create a barrier, or return the one with this name, which must have the same target.

    An unused barrier blocks no client, so it needs no cleanup if the caller is cancelled.
    """
    body = {"scopeId": scope_id, "target": target}
    if name is None:
        return (await space.request("POST", "/barriers", body, busy_until=busy_until)).body
    path = f"/barriers/by-name/{quote_segment(name)}"
    return (await space.request("PUT", path, body, busy_until=busy_until)).body


async def arrive(
    space: Space, barrier_id: str, key: str, epoch: int | None = None, busy_until: float = math.inf
) -> Barrier:
    """Record an arrival. Raises ConflictError (BARRIER_RELEASED) if the barrier was released without it."""
    body = drop_none(arrivalKey=key, epoch=epoch)
    return (
        await space.request("POST", f"/barriers/{quote_segment(barrier_id)}/arrive", body, busy_until=busy_until)
    ).body


async def wait_released(space: Space, barrier_id: str, epoch: int | None, until: float) -> Barrier:
    """Wait until the barrier is released in `epoch`, or in the current epoch if that is None.

    Raises TimeoutError at the loop time `until`, and BarrierCancelledError if the barrier's run ends.
    """
    if epoch is None:
        epoch = (await space.request("GET", f"/barriers/{quote_segment(barrier_id)}", busy_until=until)).body["epoch"]

    def waits(found: Barrier) -> bool:
        return bool(found["state"] == "OPEN" and found["epoch"] == epoch)

    found = await poll_while(space, f"/barriers/{quote_segment(barrier_id)}", waits, until, epoch=epoch)
    if waits(found):
        arrived, target = found["arrived"], found["target"]
        raise TimeoutError(
            f"timed out waiting for barrier {barrier_id}: {arrived} of {target} participants arrived",
            code="WAIT_TIMEOUT",
        )
    if found["state"] == "CANCELLED" and found["epoch"] == epoch:
        raise BarrierCancelledError(f"barrier {barrier_id} was cancelled because its run has ended")
    return found
