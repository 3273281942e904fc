"""Advisory locks on files and named resources. Each lock is a claim in the run."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from runstate._core.runtime.loop import run_async
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate.errors import ConflictError, TimeoutError, ValidationError
from runstate.handles.claims import claim_target
from runstate.handles.scopes import ScopeHandle
from runstate.limits.acquire import acquire, release
from runstate.mcp import pages
from runstate.mcp.agents import Agent, Held, Result, Runs
from runstate.mcp.paths import FILE, KeyIndex, Resolver, split_key
from runstate.mcp.settings import check_name

RESOURCE = "resource:"
KEY_CHARACTERS = 512
TARGETS_MAX = 200
RACE_SECONDS = 1.0  # how long the loser of a race may take to release its keys
PAGE_LOCKS = 300  # more than fit on a page

Targets = dict[str, dict[str, str]]  # for each claim key, the path or resource as the agent gave it
Claim = Mapping[str, Any]


async def lock(agent: Agent, runs: Runs, paths: Sequence[str], resources: Sequence[str], wait_seconds: float) -> Result:
    """Acquire all targets or none. While it waits for a holder, the call holds no other, so it cannot deadlock."""
    targets = await _resolve(agent, paths, resources)
    deadline = asyncio.get_running_loop().time() + wait_seconds
    async with agent.acquiring("lock", targets):
        return await _lock(agent, runs.locks, targets, deadline)


async def _lock(agent: Agent, run: ScopeHandle, targets: Targets, deadline: float) -> Result:
    time = asyncio.get_running_loop().time
    acquired: dict[str, Held] = {}
    try:
        while True:
            conflicts = await _acquire_all(agent, run, targets, acquired)
            if not conflicts:
                while acquired:
                    agent.hold(acquired.popitem()[1])
                return {"acquired": True, **pages.abridge("locks", list(targets.values()), "You hold them too.")}
            await agent.release([acquired.pop(key) for key in list(acquired)])
            if time() >= deadline:
                views = [{**targets[key], **_describe_holder(claim)} for key, claim in conflicts.items()]
                return {
                    "acquired": False,
                    "hint": "Nothing was locked, so do not change these. Do other work, retry with wait_seconds, or "
                    "send the holder a message. If it may be waiting for one of your locks, unlock that first.",
                    **pages.abridge("conflicts", views, "`locks` lists every lock."),
                }
            key, claim = next(iter(conflicts.items()))
            # Jitter separates two agents that keep taking each other's next key.
            await asyncio.sleep(min(random.uniform(0, 0.1 if claim["key"] == key else 1.0), deadline - time()))
            if claim["key"] == key:
                with suppress(TimeoutError):
                    await run_async(_acquire(agent, run, key, targets, acquired, max(deadline - time(), 0.001)))
    finally:
        await agent.release(acquired.values())


async def _acquire_all(agent: Agent, run: ScopeHandle, targets: Targets, acquired: dict[str, Held]) -> dict[str, Claim]:
    """Add the missing targets to `acquired`, and return the claims of others that are in the way."""
    owned = agent.holding("lock")
    wanted = {key: view for key, view in targets.items() if key not in owned}
    if len(wanted) > 1 and (conflicts := await _find_conflicts(agent, run, wanted)):
        return conflicts
    while conflicts := await run_async(_acquire_free(agent, run, wanted, acquired)):
        # Two racing calls can each get a part. Both give up the keys after their first conflict, so the one that is
        # further in key order gets all.
        first = min(conflicts)
        await agent.release([acquired.pop(key) for key in list(acquired) if key > first])
        if not acquired:
            break
        try:
            await run_async(_acquire(agent, run, first, wanted, acquired, RACE_SECONDS))
        except TimeoutError:
            break
    # A path that does not exist here may be a directory to another agent. Each agent lists the claims after acquiring
    # its own, so at least one of two sees the overlap.
    return ({first: conflicts[first]} if conflicts else {}) | await _find_conflicts(agent, run, wanted)


async def _acquire_free(
    agent: Agent, run: ScopeHandle, targets: Targets, acquired: dict[str, Held]
) -> dict[str, Claim]:
    """Add the free targets to `acquired`, and return the others. On the private loop, the requests share batches."""
    conflicts: dict[str, Claim] = {}

    async def attempt(key: str) -> None:
        try:
            await _acquire(agent, run, key, targets, acquired, 0)
        except ConflictError as error:
            if error.code != "CLAIM_HELD":
                raise
            conflicts[key] = {**error.details, "key": key}

    for error in await asyncio.gather(*map(attempt, sorted(targets.keys() - acquired.keys())), return_exceptions=True):
        if error is not None:  # only now, so that the caller releases all the others
            raise error
    return conflicts


async def _find_conflicts(agent: Agent, run: ScopeHandle, targets: Targets) -> dict[str, Claim]:
    """Return another agent's claim for each target that one overlaps."""
    index = KeyIndex(targets)
    others = [claim for claim in await list_claims(agent.space, run.id) if claim["holderSession"] != agent.session.id]
    return {key: claim for claim in others for key in sorted(index.overlapping(claim["key"]))}


async def _acquire(
    agent: Agent, run: ScopeHandle, key: str, targets: Targets, acquired: dict[str, Held], wait_seconds: float
) -> None:
    """Add one target to `acquired`, where a cancelled caller still finds it. Run this on the private loop."""
    request = claim_target(agent.space, run.id, key)
    seconds = agent.settings.lease_seconds
    granted = await acquire(
        agent.space, request, lease_seconds=seconds, wait=wait_seconds > 0, timeout_ms=wait_seconds * 1000
    )
    acquired[key] = Held("lock", key, targets[key], granted.lease, lambda: release(granted))


async def unlock(agent: Agent, runs: Runs, paths: Sequence[str], resources: Sequence[str], everything: bool) -> Result:
    released = list(agent.holding("lock").values())
    not_held = []
    if not everything:
        if not (paths or resources):
            raise ValidationError("pass the `paths` and `resources` to release, or set `all`")
        # A path may have become a directory, or its repository may have a new remote, since it was locked.
        given = {held.view.get("path"): held.key for held in released}
        unknown = [path for path in paths if path not in given]
        targets = await _resolve(agent, unknown, resources) if unknown or resources else {}
        owned = agent.holding("lock")
        released = [held for key, held in owned.items() if key in targets or held.view.get("path") in paths]
        not_held = [view for key, view in targets.items() if key not in owned]
    await agent.release(released)
    result = pages.abridge("released", [held.view for held in released], "They were released too.")
    return result | pages.abridge("not_held", not_held, "Pass fewer items to see them.", pages.SIDE_LIST_BYTES)


async def locks(agent: Agent, runs: Runs, cursor: str) -> Result:
    def describe(page: Mapping[str, Any]) -> list[Result]:
        owned = agent.holding("lock")
        return [
            {**describe_key(claim["key"]), **_describe_holder(claim), "yours": claim["key"] in owned}
            for claim in page["claims"]
            if claim["state"] == "HELD"
        ]

    query = drop_none(scopeId=runs.locks.id, limit=PAGE_LOCKS, cursor=cursor or None)
    found, more = await pages.fetch(agent.space, "/claims", query, describe)
    return {**more, "locks": found}


async def list_claims(space: Space, run_id: str) -> list[Claim]:
    """Return the held claims of a run."""
    claims: list[Claim] = []
    query = {"scopeId": run_id, "limit": 1000}
    while True:
        page = (await run_async(space.request("GET", "/claims", query=query))).body
        claims += [claim for claim in page["claims"] if claim["state"] == "HELD"]
        if not page.get("nextCursor"):
            return claims
        query["cursor"] = page["nextCursor"]


def describe_key(key: str) -> dict[str, str]:
    """Return the file or resource that a claim key names."""
    if key.startswith(FILE):
        repository, path = split_key(key)
        return {"path": path, "repository": repository}
    return {"resource": key.removeprefix(RESOURCE)} if key.startswith(RESOURCE) else {"claim": key}


def _describe_holder(claim: Claim) -> Result:
    return {"holder": claim.get("holder"), "since": claim.get("acquiredAt"), "expires_at": claim.get("leaseExpiresAt")}


async def _resolve(agent: Agent, paths: Sequence[str], resources: Sequence[str]) -> Targets:
    if not 0 < len(paths) + len(resources) <= TARGETS_MAX:
        raise ValidationError(
            f"pass 1 to {TARGETS_MAX} items in `paths` and `resources` together, not {len(paths) + len(resources)}"
        )
    resolver = Resolver(agent.settings.root)
    targets = await asyncio.to_thread(lambda: {resolver.file_key(path): {"path": path} for path in paths})
    for key, view in targets.items():
        if len(key) > KEY_CHARACTERS:
            raise ValidationError(
                f"{view['path']!r:.200} is too long: with its repository's name, a path has at most {KEY_CHARACTERS} "
                "characters. Agree on a name in `resources` instead."
            )
    return targets | {RESOURCE + check_name(name, "resources"): {"resource": name} for name in resources}
