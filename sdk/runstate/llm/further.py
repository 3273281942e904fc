"""The rules for calls to the further servers, which SDK 0.4.0 did not meter.

A program of that release may call them without a tag that a budget needs, or take the meter's slot itself. Unless the
meter is strict or the caller is an agent, such a call goes without that one limit.
"""

from __future__ import annotations

from typing import Literal

from runstate._operations.deadlocks.local import grant_ids
from runstate._operations.lookup import Resource
from runstate._runtime.frame_leases import inherited_leases
from runstate.llm.limits import Limit
from runstate.verbs.runs import Run

Further = Literal["lenient", "enforced"]

FURTHER_FORMAT = 4  # a history that began in an earlier one may lack these calls


async def find_obstacle(run: Run, limit: Limit, resource: Resource) -> str | None:
    """Return a limit and the reason why the caller cannot meet it, or None. For the private loop only."""
    if limit.kind == "budgets" and (tag := resource.get("byTag")) and tag not in (await run.info()).tags:
        return f"budget {limit.name!r}, because their run lacks the tag {tag!r}"
    if limit.kind == "permits" and (held := {each for lease in inherited_leases() for each in grant_ids(lease)}):
        pool = (await run.space.request("GET", f"/permits/{resource['id']}")).body
        if pool["unitsAvailable"] < 1 and any(grant["id"] in held for grant in pool["grants"]):
            return f"pool {limit.name!r} while it is full, because their caller holds one of its slots"
    return None
