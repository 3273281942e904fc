"""Recognize a call chain that waits for what it holds. This replaces the cluster's detection at feature level 1."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import unquote

from runstate._session.lease import Lease
from runstate._session.session import Space


def proof(lease: Lease) -> dict[str, str]:
    """Return the request fields that name a lease and prove its ownership."""
    _, kind, name = lease.path.split("/")[:3]
    keys = {"once": {"onceKey": lease.body.get("key", "")}, "claims": {"claimKey": unquote(name)}}
    return {"token": lease.body["token"], **keys.get(kind, {})}


async def find_cycle(space: Space, lease: Lease, chain: Sequence[Lease], target: Mapping[str, Any]) -> list[str] | None:
    """Return the cycle if a wait cannot end before `lease` is released.

    Args:
        space: The space of the lease and the target.
        lease: One of the leases in `chain`.
        chain: The leases whose holders wait for the wait.
        target: What the wait is for.
    """
    if "permitId" in target:
        if not grant_ids(lease):
            return None
        pool = (await space.request("GET", f"/permits/{target['permitId']}")).body
        blocked = {id_ for each in chain for id_ in grant_ids(each)}
        units = {grant["id"]: grant["units"] for grant in pool["grants"] if grant["id"] in blocked}
        full = target["units"] <= pool["units"] < sum(units.values()) + target["units"]
        return [f"pool {pool['name']!r}"] if full and units.keys() & grant_ids(lease) else None
    if "taskId" in target:
        stuck = lease.path == f"/messages/msg{target['taskId'][3:]}/renew"
    else:
        held = proof(lease)
        same_key = any(key in held and held[key] == target.get(key) for key in ("onceKey", "claimKey"))
        stuck = same_key and held["token"].startswith(f"{target['scopeId']}.")
    return [lease.label] if stuck else None


def grant_ids(lease: Lease) -> set[str]:
    """Return the IDs of the pool grants that a lease holds."""
    return {lease.identity[0]} if lease.path.startswith("/grants/") else set(lease.grant_ids)


def describe(cycle: Sequence[str]) -> str:
    """Return the error message for a cycle of one resource."""
    return (
        f"deadlock: {cycle[0]} -> {cycle[0]}, where each waits for the next. "
        "Release it before the wait, or remove the recursive call."
    )
