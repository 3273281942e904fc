"""What the handles of barriers and the verb `together` do with a barrier: make it, arrive, wait for the others.

For the private loop alone.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from runstate._operations.long_poll import poll_while
from runstate._session.session import Space
from runstate._transport.retrying import drop_none, quote_segment
from runstate.errors import BarrierCancelledError, TimeoutError

Barrier = Mapping[str, Any]  # as the cluster shows it


async def create_barrier(space: Space, scope_id: str, name: str | None, target: int) -> Barrier:
    """A new barrier, or the one of that name, which must be for as many. One that nobody arrives at keeps nobody."""
    body = {"scopeId": scope_id, "target": target}
    if name is None:
        return (await space.request("POST", "/barriers", body)).body
    return (await space.request("PUT", f"/barriers/by-name/{quote_segment(name)}", body)).body


async def arrive(space: Space, barrier_id: str, key: str, epoch: int | None = None) -> Barrier:
    """Count one who has come. Raises ConflictError, code BARRIER_RELEASED, when the others have gone on without."""
    body = drop_none(arrivalKey=key, epoch=epoch)
    return (await space.request("POST", f"/barriers/{quote_segment(barrier_id)}/arrive", body)).body


async def wait_released(space: Space, barrier_id: str, epoch: int | None, until: float) -> Barrier:
    """Wait until all have arrived. epoch: in that one; None for the present one. until: by the private loop's time.

    Raises TimeoutError, BarrierCancelledError.
    """
    if epoch is None:
        epoch = (await space.request("GET", f"/barriers/{quote_segment(barrier_id)}")).body["epoch"]

    def waits(found: Barrier) -> bool:
        return bool(found["state"] == "OPEN" and found["epoch"] == epoch)

    found = await poll_while(space, f"/barriers/{quote_segment(barrier_id)}", waits, until, epoch=epoch)
    if waits(found):
        there, target = found["arrived"], found["target"]
        raise TimeoutError(f"barrier {barrier_id}: {there} of {target} have arrived in time", code="WAIT_TIMEOUT")
    if found["state"] == "CANCELLED" and found["epoch"] == epoch:
        raise BarrierCancelledError(f"barrier {barrier_id}: the run has ended")
    return found
