"""Shared results: one agent does a piece of work, and the others read its result. Each is a `once` key in the run.

The `once` decorator wraps a function, whereas here the work happens between two tool calls.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass

from runstate._core.runtime.loop import private_loop, run_async
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.work.deliveries import format_error
from runstate.errors import AuthError, ValidationError
from runstate.handles.scopes import ScopeHandle
from runstate.limits.once import held_keys
from runstate.mcp.agents import Agent, Held, Result, Runs, check_text
from runstate.mcp.settings import check_name
from runstate.runs.status import DiagnosticsAPI

PREFIX = "mcp:"
# Agents decide for themselves when to give up. A release is recorded as a failure, so that the next agent sees it.
_RELEASE = {"error": "the previous agent stopped before it finished", "maxAttempts": held_keys.ATTEMPTS_MAX}


@dataclass(frozen=True)
class _HeldKey(Held):
    once_key: held_keys.HeldKey


async def begin(agent: Agent, runs: Runs, key: str, wait_seconds: float) -> Result:
    key = check_name(key, "key")
    deadline = asyncio.get_running_loop().time() + wait_seconds
    async with agent.acquiring("once", [key]):
        return await _begin(agent, runs.work, key, deadline)


async def _begin(agent: Agent, run: ScopeHandle, key: str, deadline: float) -> Result:
    space = agent.space.pin()
    time = asyncio.get_running_loop().time
    target = {"scopeId": run.id, "key": PREFIX + key}
    yours = {"state": "yours", "hint": "Do the work, then call once_finish with this key."}

    def abandon(found: held_keys.HeldKey | held_keys.Body) -> None:
        if isinstance(found, held_keys.HeldKey):
            private_loop().spawn(found.finish("fail", **_RELEASE))

    while key not in agent.holding("once"):
        found = await run_async(
            held_keys.acquire(space, target, f"the key {key!r}", agent.settings.lease_seconds), abandon
        )
        if isinstance(found, held_keys.HeldKey):
            agent.hold(_hold(key, found))
            return {**yours, **drop_none(previous_error=found.last_error or None)}
        if found["state"] == "DONE":
            return {"state": "done", "result": found["result"]}
        if found["state"] == "FAILED":
            return {"state": "failed", "error": found["lastError"], "hint": "To try again, use another key."}
        if time() >= deadline:
            return {
                "state": "running",
                "holder": await _find_holder(space, run, target["key"]),
                "hint": "Another agent is doing this work. Call once_begin again, with wait_seconds, for its result.",
            }
        await run_async(held_keys.wait_while_held(space, target, deadline))
    return yours


async def finish(agent: Agent, runs: Runs, key: str, result: str, error: str) -> Result:
    key = check_name(key, "key")
    if bool(result) == bool(error):
        raise ValidationError("pass either `result`, to share it, or `error`, to let another agent try")
    held = agent.holding("once").get(key)
    if not isinstance(held, _HeldKey):
        raise ValidationError(
            f"Nothing was recorded: agent {agent.name!r} does not hold the key {key!r}. Call once_begin with this key "
            "first, and pass the same `agent` to both calls."
        )
    failure = {"error": format_error(error), "maxAttempts": held_keys.ATTEMPTS_MAX}
    how, fields = ("fail", failure) if error else ("complete", {"result": check_text(result, "result")})
    await agent.finish(held, lambda: run_async(held.once_key.report(how, **fields)))
    return {"state": "open" if error else "done"}


def _hold(key: str, found: held_keys.HeldKey) -> _HeldKey:
    return _HeldKey("once", key, {"key": key}, found.lease, lambda: found.finish("fail", **_RELEASE), found)


async def _find_holder(space: Space, run: ScopeHandle, key: str) -> str | None:
    with suppress(AuthError):  # the key lacks the `read` permission
        for worker in await DiagnosticsAPI(space).workers(run.id):
            if any((held["kind"], held["name"]) == ("once", key) for held in worker["holds"]):
                return worker["holder"]
    return None
