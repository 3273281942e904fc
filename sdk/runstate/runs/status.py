"""Use `rs.diagnostics` to find out which workers hold leases, which clients are waiting, and why.

The results are for monitoring and debugging. They can be out of date when they arrive, so do not use them to
coordinate.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, TypedDict, cast

from runstate._core.runtime.blocking import Blocking, blocking, run_call
from runstate._core.session.session import Space
from runstate._core.transport.encoding import quote_segment
from runstate.errors import AuthError
from runstate.runs.run import Run

_STATES = {"ACTIVE": "running", "CANCELLED": "stopped", "COMPLETED": "finished", "EXPIRED": "expired"}
_WAITER_FIELDS = ("waiting", "waitingAllowances", "waitingClaims", "waitingBudgets")


@dataclass(frozen=True)
class RunState:
    """The state of a run.

    Attributes:
        state: `"running"`, `"stopped"`, `"finished"` or `"expired"`. A run also ends when an ancestor ends.
        deadline: When the run expires, or `None`.
    """

    id: str
    name: str
    state: str
    deadline: datetime | None


@dataclass(frozen=True)
class WorkerStatus:
    """A worker that holds leases in a run.

    Attributes:
        worker: The worker's name.
        holding: The number of leases that it holds.
        lease_expires_at: When its first lease expires unless it is renewed.
    """

    worker: str
    holding: int
    lease_expires_at: datetime | None


@dataclass(frozen=True)
class Waiting:
    """A client in a wait queue.

    Attributes:
        kind: `"slots"`, `"limit"`, `"budget"` or `"claim"`.
        name: The name of the pool, quota or budget, or the claim's key.
        units: The number of units requested, or 1 for a budget or claim.
    """

    kind: str
    name: str
    units: int


@dataclass(frozen=True)
class RunStatus:
    """The result of `runstate.status()`. Both lists are empty if the API key lacks the `read` permission.

    Attributes:
        run: The run's state.
        workers: The workers that hold leases in the run or its descendants.
        waiting: The clients that are waiting in the run or its descendants.
    """

    run: RunState
    workers: list[WorkerStatus]
    waiting: list[Waiting]


async def read_status(run: Run) -> RunStatus:
    """Return the result of the `status` verb. Runs on the private loop."""
    info = await run.info()
    workers: list[WorkerStatus] = []
    waiting: list[Waiting] = []
    try:
        found = await fetch_run_details(run.space, info.id)
    except AuthError:
        scope = (await run.space.request("GET", f"/scopes/{info.id}")).body
    else:
        scope = dict(found["run"])
        workers = [
            WorkerStatus(worker["holder"], len(worker["keys"]), datetime.fromisoformat(worker["earliestLeaseExpiry"]))
            for worker in found["workers"]
        ]
        waiting = _waiting(found)
    deadline = None if scope["deadline"] is None else datetime.fromisoformat(scope["deadline"])
    state = RunState(info.id, scope["name"] or info.name, _STATES[scope["effective"]], deadline)
    return RunStatus(state, workers, waiting)


def _waiting(found: RunDetails) -> list[Waiting]:
    return [
        *(Waiting("slots", waiter["permit"], waiter["units"]) for waiter in found["waiting"]),
        *(Waiting("limit", waiter["allowance"], waiter["units"]) for waiter in found["waitingAllowances"]),
        *(Waiting("claim", waiter["key"], 1) for waiter in found["waitingClaims"]),
        *(Waiting("budget", waiter["budget"], 1) for waiter in found["waitingBudgets"]),
    ]


class _OptionalScopeFields(TypedDict, total=False):
    key: str
    tags: dict[str, str]
    endedAt: str
    group: bool


class ScopeStatus(_OptionalScopeFields):
    """The state of a run. Times are in RFC 3339 format.

    Attributes:
        storedState: The run's own state: `ACTIVE`, `CANCELLED`, `COMPLETED` or `EXPIRED`.
        effective: The state that applies: that of the run or of its nearest ancestor that has ended, or else `ACTIVE`.
        key, tags: Present if the run has them. `tags` includes the inherited ones.
        endedAt, group: When the run itself ended, and whether it belongs to a task group.
    """

    id: str
    name: str | None
    parentId: str | None
    storedState: str
    effective: str
    deadline: str | None
    createdAt: str


class Worker(TypedDict):
    """A worker and the leases it holds.

    Attributes:
        holder: The worker's name.
        keys: One key for each lease.
        holds: The same leases in detail, each with `kind`, `id`, `name` and `leaseExpiresAt`.
        earliestLeaseExpiry: When the first lease expires unless it is renewed (RFC 3339).
    """

    holder: str
    keys: list[str]
    holds: list[dict[str, Any]]
    earliestLeaseExpiry: str


class Waits(TypedDict):
    """The clients in wait queues. Each entry includes `waiterId`, `scopeId`, `holder` and `since`.

    Attributes:
        waiting: Waiters for pool slots.
        waitingAllowances: Waiters for quota units.
        waitingClaims: Waiters for claims.
        waitingBudgets: Waiters for money that others have reserved.
    """

    waiting: list[dict[str, Any]]
    waitingAllowances: list[dict[str, Any]]
    waitingClaims: list[dict[str, Any]]
    waitingBudgets: list[dict[str, Any]]


class RunDetails(Waits):
    """The workers, waiters and tasks of a run and its descendants. Includes the fields of `Waits`.

    Attributes:
        run: The run's status.
        workers: The workers that hold leases.
        tasks: The number of tasks in each state.
    """

    run: ScopeStatus
    workers: list[Worker]
    tasks: dict[str, int]


class Explanation(TypedDict):
    """Why a task, message or waiter is waiting.

    Attributes:
        position: The position in its queue, starting at 1.
        reasons: The current causes, each with a `code` and a `message`.
    """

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


class DiagnosticsAPI:
    """Inspects a space. Available as `rs.diagnostics`. Requires an API key with the `read` permission."""

    def __init__(self, space: Space) -> None:
        self._space = space

    async def run(self, scope_id: str) -> RunDetails:
        """Return the workers, waiters and task counts of the run with this ID and its descendants."""
        return await run_call(fetch_run_details(self._space, scope_id))

    async def workers(self, scope_id: str) -> list[Worker]:
        """Return the workers that hold leases in the run with this ID or its descendants."""
        return (await self.run(scope_id))["workers"]

    async def waits(self) -> Waits:
        """Return all waiters in the space, longest-waiting first."""
        return await run_call(_waits(self._space))

    async def explain(self, thing_id: str) -> Explanation:
        """Explain why a task, message or waiter is waiting.

        Args:
            thing_id: The ID of the task, message or waiter.
        """
        return await run_call(_explain(self._space, thing_id))


class BlockingDiagnosticsAPI(Blocking[DiagnosticsAPI]):
    """Blocking version of `DiagnosticsAPI`."""

    run = blocking(DiagnosticsAPI.run)
    workers = blocking(DiagnosticsAPI.workers)
    waits = blocking(DiagnosticsAPI.waits)
    explain = blocking(DiagnosticsAPI.explain)


async def fetch_run_details(space: Space, scope_id: str) -> RunDetails:
    """Fetch all pages of a run's diagnostics and merge them."""
    pages = await _fetch_pages(space, f"/ops/runs/{quote_segment(scope_id)}")
    workers: dict[str, Worker] = {}
    for worker in (worker for page in pages for worker in page["workers"]):
        merged = workers.setdefault(worker["holder"], {**worker, "keys": [], "holds": []})  # type: ignore[typeddict-item]
        merged["keys"] += worker["keys"]
        merged["holds"] += worker["holds"]
        merged["earliestLeaseExpiry"] = min(merged["earliestLeaseExpiry"], worker["earliestLeaseExpiry"])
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
    return {field: [waiter for page in pages for waiter in page.get(field, ())] for field in _WAITER_FIELDS}
