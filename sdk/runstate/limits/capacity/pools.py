"""Pool requests and their response types, shared by pool handles and `slots`. For the private loop only."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypedDict, cast

from runstate._core.resources.lookup import KeyCount, ResourceRef
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none, quote_segment
from runstate._core.work.job_context import waiter_fields
from runstate.limits.acquire import AcquireRequest, Acquisition, Identity, acquire, record_grant
from runstate.limits.overdue_leases import is_overdue


class PoolSettings(TypedDict):
    """The settings of a pool.

    Attributes:
        id: The pool's ID.
        name: The pool's name.
        units, unitsTotal: The number of slots. Both keys have the same value.
    """

    id: str
    name: str
    units: int
    unitsTotal: int


class Grant(TypedDict):
    """Pool slots that one worker holds.

    Attributes:
        id: The grant's ID.
        scopeId: The ID of the holder's run.
        holder: The worker's name.
        holderSession: The ID of the worker's client.
        units: The number of slots.
        generation: A number for fencing.
        acquiredAt, leaseExpiresAt: Timestamps in RFC 3339 format.
    """

    id: str
    scopeId: str
    holder: str
    holderSession: str
    units: int
    generation: int
    acquiredAt: str
    leaseExpiresAt: str


class PoolStatus(PoolSettings, KeyCount):
    """The settings and current usage of a pool.

    Attributes:
        unitsInUse: The number of slots held.
        unitsAvailable: The number of free slots.
        waiting: The length of the wait queue.
        grantCount: The number of grants.
        grants: Up to 10,000 grants, earliest expiry first.
        keys: The number of keys in recent use, if there are any. Only `waiting` includes them.
    """

    unitsInUse: int
    unitsAvailable: int
    waiting: int
    grantCount: int
    grants: list[Grant]


async def ensure_pool(space: Space, name: str, capacity: int) -> PoolSettings:
    """Create a pool, or check that the existing one has this capacity."""
    reply = await space.request("PUT", f"/permits/by-name/{quote_segment(name)}", {"units": capacity})
    return cast(PoolSettings, reply.body)


async def acquire_slots(
    space: Space,
    scope_id: str,
    pool: ResourceRef,
    units: int,
    *,
    lease_seconds: int | None,
    wait: bool,
    timeout_ms: float,
) -> Acquisition:
    """See `PoolRef.acquire`."""
    path = await pool.path(space)

    async def list_holders() -> list[tuple[Identity, Mapping[str, Any]]]:
        rows = (await space.request("GET", path, query={"key": pool.key})).body["grants"]
        return [((row["id"], row["generation"]), row) for row in rows if row["scopeId"] == scope_id]

    async def is_blocked_by_overdue() -> bool:
        status = await pool_status(space, pool)
        now = await space.cluster_time()
        overdue = sum(grant["units"] for grant in status["grants"] if is_overdue(grant, now))
        return overdue > 0 and overdue + status["unitsAvailable"] >= units

    body = drop_none(scopeId=scope_id, units=units, key=pool.key)
    target = drop_none(permitId=path.rpartition("/")[2], units=units, key=pool.key)
    request = AcquireRequest(
        f"pool {pool}",
        f"{path}/acquire",
        body | waiter_fields(space),
        "CAPACITY_UNAVAILABLE",
        _locate,
        list_holders,
        target,
        is_blocked_by_overdue=is_blocked_by_overdue,
    )
    return await acquire(space, request, lease_seconds=lease_seconds, wait=wait, timeout_ms=timeout_ms)


def record_slots(
    space: Space, pool: ResourceRef, lease_seconds: int | None, response: Mapping[str, Any], sent_at: float
) -> Acquisition:
    """Return the acquisition for slots that another request was granted. Its lease is not renewed yet."""
    return record_grant(space, f"pool {pool}", _locate(response), lease_seconds, response, sent_at)


def _locate(response: Mapping[str, Any]) -> tuple[str, Identity]:
    return f"/grants/{response['grantId']}", (response["grantId"], response["generation"])


async def pool_status(space: Space, pool: ResourceRef) -> PoolStatus:
    return cast(PoolStatus, (await space.request("GET", await pool.path(space), query={"key": pool.key})).body)
