"""Queries that list the holders and waiters of a run tree, and the holders of a whole space.

They visit the runs that have not themselves ended: depth first for a tree, in ID order for a space. Each page examines
a bounded number of leases, waiters and runs. A holder whose leases span several pages appears on each of them.
Responses never contain tokens.
"""

from functools import partial
from typing import Annotated

from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import READ, query
from runstate_statemachine.diagnostics.holders import HolderCollector, Position, Worker, position, walk
from runstate_statemachine.diagnostics.waiters import (
    AllowancePlace,
    BudgetPlace,
    ClaimPlace,
    PoolPlace,
    WaiterFilter,
    group_by_kind,
)
from runstate_statemachine.leasing.wait_queue import Waiter
from runstate_statemachine.primitives.once import state as once
from runstate_statemachine.primitives.tasks import counts as task_counts
from runstate_statemachine.runs import handlers as run_handlers
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import ACTIVE, ACTIVE_CHILDREN, IN_STATE, RUNS, Run
from runstate_statemachine.schema.errors import NOT_FOUND
from runstate_statemachine.schema.types import Id, Request, Response, Text, time_text
from runstate_statemachine.store.pagination import encode_cursor

SCAN_MAX = 10_000  # leases, waiters and runs examined per page
SCAN_DEFAULT = 5_000


class GetRunOverview(Request, frozen=True):
    """`limit` is the number of leases, waiters and runs to examine. Some clients read only the first page."""

    scope_id: Id
    limit: Annotated[int, Meta(ge=1, le=SCAN_MAX)] = SCAN_DEFAULT
    cursor: Text | None = None  # longer than other cursors, because it can contain a key


class ListHolders(Request, frozen=True):
    """`limit` is the number of leases, waiters and runs to examine."""

    limit: Annotated[int, Meta(ge=1, le=SCAN_MAX)] = SCAN_DEFAULT
    cursor: Text | None = None


class RunView(Response, frozen=True):
    """The holders and waiters of a run and its descendants.

    `waiting` lists the waiters for pools, `waitingAllowances` those for quotas and `waitingClaims` those for claims.
    `waitingBudgets` lists those for budgets, and is absent if there are none.
    `tasks` counts the tasks of the whole subtree by state, on every page. A task that a retry has replaced is not
    counted. `onceKeys` counts the `once` keys of the run itself.
    """

    now: str
    run: run_handlers.ScopeView
    workers: list[Worker]
    waiting: list[PoolPlace]
    waiting_allowances: list[AllowancePlace]
    waiting_claims: list[ClaimPlace]
    tasks: dict[str, int]
    once_keys: int
    next_cursor: str | None
    waiting_budgets: list[BudgetPlace] | UnsetType = UNSET


class HoldersView(Response, frozen=True):
    now: str
    holders: list[Worker]
    next_cursor: str | None


def _next_in_subtree(view: View, root: Run, run: Run) -> Run | None:
    """Return the next run in depth-first order, skipping runs that have ended, or None at the end of the subtree."""
    rows = view.rows(RUNS)
    found = rows.first(ACTIVE_CHILDREN, run.id)
    while found is None and run.id != root.id:
        assert run.parent_id is not None, run
        found = next(rows.ordered(ACTIVE_CHILDREN, run.parent_id, after=ACTIVE_CHILDREN.order(run)), None)
        run = rows[run.parent_id]
    return found


def _next_in_space(view: View, run: Run) -> Run | None:
    return next(view.rows(RUNS).ordered(IN_STATE, (view.space, ACTIVE), after=run.id), None)


@query("ops.run", "GET /ops/runs/{scopeId}", permissions=READ, errors=(NOT_FOUND,))
def run(view: View, request: GetRunOverview) -> RunView:
    """List the holders and waiters of a run and its descendants.

    `limit` is the number of leases, waiters and runs that one page examines.
    """
    root = runs.find(view, request.scope_id)
    last = position(view, request.cursor, lambda run: runs.in_subtree(view, run.id, root.id))
    waiter_filter, workers, waiters, cursor = WaiterFilter(view), HolderCollector(view), list[Waiter](), None
    records = walk(view, root, partial(_next_in_subtree, view, root), last)
    for examined, (current, section, record) in enumerate(records):
        if examined == request.limit:
            cursor = encode_cursor(last)
            break
        last = current
        if section is not None and section.held is not None:
            workers.add(section, record)
        elif section is not None and waiter_filter.is_listed(record):
            waiters.append(record)
    waiting = group_by_kind(view, waiters)
    return RunView(
        now=time_text(view.read_now_ms),
        run=run_handlers.get(view, run_handlers.OneRun(scope_id=root.id)),
        workers=workers.to_views(),
        waiting=waiting.pools,
        waiting_allowances=waiting.quotas,
        waiting_claims=waiting.claims,
        tasks=task_counts.counts(view, root),
        once_keys=view.rows(once.ONCE).count(once.IN_RUN, root.id),
        next_cursor=cursor,
        waiting_budgets=waiting.budgets or UNSET,
    )


@query("ops.holders", "GET /ops/holders", permissions=READ)
def holders(view: View, request: ListHolders) -> HoldersView:
    """List the holders in the space, with their leases and expiry times.

    Runs that were ended directly are omitted. `limit` is the number of leases, waiters and runs that one page examines.
    """
    last: Position | None = position(view, request.cursor, lambda run: run.space == view.space)
    workers, cursor = HolderCollector(view), None
    first = view.rows(RUNS).first(IN_STATE, (view.space, ACTIVE))
    for examined, (current, section, record) in enumerate(walk(view, first, partial(_next_in_space, view), last)):
        if examined == request.limit:
            cursor = encode_cursor(last)
            break
        last = current
        if section is not None and section.held is not None:
            workers.add(section, record)
    return HoldersView(time_text(view.read_now_ms), workers.to_views(), cursor)
