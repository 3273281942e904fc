"""Slots of a pool, as the cluster tells of them and gives them. The handles are in `pools`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypedDict, cast

from runstate._operations.acquire import AcquireRequest, Acquisition, Identity, acquire
from runstate._operations.lookup import ResourceRef
from runstate._session.session import Space
from runstate._transport.retrying import quote_segment


class PoolSettings(TypedDict):
    """units, unitsTotal: the capacity, under both its names."""

    id: str
    name: str
    units: int
    unitsTotal: int


class Grant(TypedDict):
    """Slots that somebody holds. acquiredAt, leaseExpiresAt: RFC 3339."""

    id: str
    scopeId: str
    holder: str
    holderSession: str
    units: int
    generation: int
    acquiredAt: str
    leaseExpiresAt: str


class PoolStatus(PoolSettings):
    """waiting: how many stand in line. grants: at most 10,000 of grantCount, those first that lapse first."""

    unitsInUse: int
    unitsAvailable: int
    waiting: int
    grantCount: int
    grants: list[Grant]


async def ensure_pool(space: Space, name: str, capacity: int) -> PoolSettings:
    """Create a pool, or check the one that there is."""
    reply = await space.request("PUT", f"/permits/by-name/{quote_segment(name)}", {"units": capacity})
    return cast(PoolSettings, reply.body)


async def acquire_slots(
    space: Space, scope_id: str, pool: ResourceRef, units: int, *, lease_seconds: int, wait: bool, timeout_ms: float
) -> Acquisition:
    """As `PoolRef.acquire`."""
    path = await pool.path(space)

    async def listed() -> list[tuple[Identity, Mapping[str, Any]]]:
        rows = (await space.request("GET", path)).body["grants"]
        return [((row["id"], row["generation"]), row) for row in rows if row["scopeId"] == scope_id]

    def place(answer: Mapping[str, Any]) -> tuple[str, Identity]:
        return f"/grants/{answer['grantId']}", (answer["grantId"], answer["generation"])

    body = {"scopeId": scope_id, "units": units}
    wanted = AcquireRequest(f"pool {pool}", f"{path}/acquire", body, "CAPACITY_UNAVAILABLE", place, listed)
    return await acquire(space, wanted, lease_seconds=lease_seconds, wait=wait, timeout_ms=timeout_ms)


async def pool_status(space: Space, pool: ResourceRef) -> PoolStatus:
    return cast(PoolStatus, (await space.request("GET", await pool.path(space))).body)
