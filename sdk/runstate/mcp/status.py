"""Quotas, and the overview of a run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from runstate.errors import NotFoundError, TimeoutError
from runstate.mcp import pages
from runstate.mcp.agents import Agent, Result, Runs
from runstate.mcp.locks import describe_key
from runstate.mcp.results import PREFIX
from runstate.mcp.settings import check_name
from runstate.runs.status import DiagnosticsAPI


async def take(agent: Agent, runs: Runs, name: str, units: int, wait_seconds: float) -> Result:
    quota = runs.work.quota(check_name(name, "quota"))
    try:
        taken = await quota.take(units=units, wait=wait_seconds > 0, timeout_ms=wait_seconds * 1000)
    except NotFoundError:
        raise NotFoundError(
            f"There is no quota {name!r}. Check the name with the user, who can list quotas with `runstate limits` and "
            "create one with the SDK's `quotas.ensure`."
        ) from None
    except TimeoutError:
        found = await quota.status()
        return {
            "granted": False,
            "remaining": found["remaining"],
            "limit": found["unitsLimit"],
            "window_seconds": found["windowSeconds"],
            "cooldown_until": found["cooldownUntil"],
            "hint": "Nothing was taken, so do not use the service yet. Retry with wait_seconds.",
        }
    return {"granted": True, "remaining": taken["remaining"]}


async def status(agent: Agent, runs: Runs, cursor: str) -> Result:
    details = await DiagnosticsAPI(agent.space).run(runs.work.id)
    locks = details if runs.locks is runs.work else await DiagnosticsAPI(agent.space).run(runs.locks.id)
    # The cursor is the key of the last row shown, so no row is skipped when earlier ones disappear.
    rows = {
        f"held {worker['holder']} {held['kind']} {held['id']} {held['scopeId']}": (worker["holder"], _describe(held))
        for source, is_lock in ((locks, True), (details, False))
        for worker in source["workers"]
        for held in worker["holds"]
        if (held["kind"] == "claim") == is_lock
    }
    for waiter, view in (
        *((waiter, describe_key(waiter["key"])) for waiter in locks["waitingClaims"]),
        *((waiter, {"quota": waiter["allowance"]}) for waiter in details["waitingAllowances"]),
        *((waiter, {"pool": waiter["permit"]}) for waiter in details["waiting"]),
        *((waiter, {"budget": waiter["budget"]}) for waiter in details["waitingBudgets"]),
    ):
        rows[f"waiter {waiter['since']} {waiter['waiterId']}"] = waiter["holder"], view
    keys = sorted(key for key in rows if key > cursor)
    count = pages.count_fitting([{"agent": rows[key][0], "holds": [rows[key][1]]} for key in keys])
    holds: dict[str, list[Result]] = {}
    waiters = []
    for key in keys[:count]:
        holder, view = rows[key]
        if key.startswith("held"):
            holds.setdefault(holder, []).append(view)
        else:
            waiters.append({"agent": holder, **view})
    return {
        "agent": agent.name,
        "run": details["run"]["name"],
        "run_id": runs.work.id,
        "tasks": {state.lower(): number for state, number in details["tasks"].items()},
        **pages.continuation(keys[count - 1] if count < len(keys) else None),
        "holders": [{"agent": holder, "holds": views} for holder, views in holds.items()],
        "waiters": waiters,
    }


def _describe(held: Mapping[str, Any]) -> Result:
    kind = held["kind"]
    name = held["name"]
    if kind == "claim":
        return {"kind": "lock", **describe_key(name)}
    if kind == "task":
        return {"kind": kind, "task_id": held["id"], "title": name}
    return {"kind": kind, "key": name.removeprefix(PREFIX)} if kind == "once" else {"kind": kind, "name": name}
