"""Who works, who waits, and what keeps somebody waiting: for people and for tools. Nothing should be decided by it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypedDict, cast

from runstate._runtime.loop import run_async, run_sync
from runstate._session.session import Space
from runstate._transport.retrying import quote_segment
from runstate.handles.scopes import ScopeStatus


class Worker(TypedDict):
    """keys: of all that it holds; holds: the same in detail, with kind, id, name and leaseExpiresAt.

    earliestLeaseExpiry: RFC 3339, of what lapses first if it is not renewed.
    """

    holder: str
    keys: list[str]
    holds: list[dict[str, Any]]
    earliestLeaseExpiry: str


class Waits(TypedDict):
    """Who waits: for units of pools, of quotas, and for claims. Each has waiterId, scopeId, holder and since."""

    waiting: list[dict[str, Any]]
    waitingAllowances: list[dict[str, Any]]
    waitingClaims: list[dict[str, Any]]


class RunDetails(Waits):
    """A run and all below it. tasks: how many, by state."""

    run: ScopeStatus
    workers: list[Worker]
    tasks: dict[str, int]


class Explanation(TypedDict):
    """position: in its line, from 1 on. reasons: each with `code` and `message`, what keeps it waiting now."""

    id: str
    kind: str
    name: str
    scopeId: str
    holder: str
    units: int
    since: str
    state: str
    position: int
    reasons: list[dict[str, Any]]


_WAITER_FIELDS = ("waiting", "waitingAllowances", "waitingClaims")


async def fetch_run_details(space: Space, scope_id: str) -> RunDetails:
    """The whole run, of however many pages."""
    pages = await _fetch_pages(space, f"/ops/runs/{quote_segment(scope_id)}")
    workers: dict[str, Worker] = {}
    for worker in (worker for page in pages for worker in page["workers"]):
        known = workers.setdefault(worker["holder"], {**worker, "keys": [], "holds": []})  # type: ignore[typeddict-item]
        known["keys"] += worker["keys"]
        known["holds"] += worker["holds"]
        known["earliestLeaseExpiry"] = min(known["earliestLeaseExpiry"], worker["earliestLeaseExpiry"])
    last = {"run": pages[-1]["run"], "tasks": pages[-1]["tasks"]}
    return cast(RunDetails, {**last, "workers": list(workers.values()), **_merge_waiters(pages)})


async def _waits(space: Space) -> Waits:
    return cast(Waits, _merge_waiters(await _fetch_pages(space, "/ops/waits")))


async def _explain(space: Space, thing_id: str) -> Explanation:
    return cast(Explanation, (await space.request("GET", f"/ops/explain/{quote_segment(thing_id)}")).body)


async def _fetch_pages(space: Space, path: str) -> Sequence[Mapping[str, Any]]:
    pages = [(await space.request("GET", path)).body]
    while pages[-1].get("nextCursor"):
        pages.append((await space.request("GET", path, query={"cursor": pages[-1]["nextCursor"]})).body)
    return pages


def _merge_waiters(pages: Sequence[Mapping[str, Any]]) -> dict[str, list[Any]]:
    return {line: [place for page in pages for place in page[line]] for line in _WAITER_FIELDS}


class DiagnosticsAPI:
    """Looks at a space, for asynchronous code. Its key needs the permission `read`."""

    def __init__(self, space: Space) -> None:
        self._space = space

    async def run(self, scope_id: str) -> RunDetails:
        """Who holds what in a run and below it, and who waits there for what."""
        return await run_async(fetch_run_details(self._space, scope_id))

    async def workers(self, scope_id: str) -> list[Worker]:
        """Those who hold something in a run or below it."""
        return (await self.run(scope_id))["workers"]

    async def waits(self) -> Waits:
        """All who wait in the space, longest first."""
        return await run_async(_waits(self._space))

    async def explain(self, thing_id: str) -> Explanation:
        """What keeps a task or somebody in a line waiting. thing_id: a task's, message's or waiter's."""
        return await run_async(_explain(self._space, thing_id))


class BlockingDiagnosticsAPI:
    """Looks at a space, for blocking code. Its key needs the permission `read`."""

    def __init__(self, space: Space) -> None:
        self._space = space

    def run(self, scope_id: str) -> RunDetails:
        """As `DiagnosticsAPI.run`."""
        return run_sync(fetch_run_details(self._space, scope_id))

    def workers(self, scope_id: str) -> list[Worker]:
        """As `DiagnosticsAPI.workers`."""
        return self.run(scope_id)["workers"]

    def waits(self) -> Waits:
        """As `DiagnosticsAPI.waits`."""
        return run_sync(_waits(self._space))

    def explain(self, thing_id: str) -> Explanation:
        """As `DiagnosticsAPI.explain`."""
        return run_sync(_explain(self._space, thing_id))
