"""What happens in a run, or in a whole space: who works there, and who waits there. It is for people and tools that
diagnose.

The answer tells of runs that have not ended by themselves: of one run and those below it in the order of the tree, or
of all in the space. It is made from indexes and bounded: one answer looks at so many held things, waiters and runs, and
says where the next one goes on. Whoever has things on several pages is told on each of them. No token is in it; nothing
is decided by it.
"""

from __future__ import annotations

from functools import partial
from typing import Annotated

from msgspec import Meta

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import READ, query
from runstate_statemachine.diagnostics.holders import HolderCollector, Position, Worker, position, walk
from runstate_statemachine.diagnostics.waiters import AllowancePlace, ClaimPlace, PoolPlace, WaiterFilter, group_by_kind
from runstate_statemachine.leasing.wait_queue import Waiter
from runstate_statemachine.primitives.tasks import counts as task_counts
from runstate_statemachine.runs import handlers as run_handlers
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import ACTIVE, ACTIVE_CHILDREN, IN_STATE, RUNS, Run
from runstate_statemachine.schema.errors import NOT_FOUND
from runstate_statemachine.schema.types import Id, Request, Response, Text, time_text
from runstate_statemachine.store.pagination import encode_cursor

SCAN_MAX = 10_000  # held things, waiters and runs, in one answer
SCAN_DEFAULT = 5_000


class GetRunOverview(Request, frozen=True):
    """limit: how many held things, waiters and runs the answer looks at; released clients ask for one page."""

    scope_id: Id
    limit: Annotated[int, Meta(ge=1, le=SCAN_MAX)] = SCAN_DEFAULT
    cursor: Text | None = None  # longer than others, for a key may be in it


class ListHolders(Request, frozen=True):
    """limit: how many held things, waiters and runs the answer looks at."""

    limit: Annotated[int, Meta(ge=1, le=SCAN_MAX)] = SCAN_DEFAULT
    cursor: Text | None = None


class RunView(Response, frozen=True):
    """waiting: for units of pools; waiting_allowances: for units of quotas; waiting_claims: for keys. tasks: how many
    there are by state, in the whole subtree, on each page.
    """

    now: str
    run: run_handlers.ScopeView
    workers: list[Worker]
    waiting: list[PoolPlace]
    waiting_allowances: list[AllowancePlace]
    waiting_claims: list[ClaimPlace]
    tasks: dict[str, int]
    next_cursor: str | None


class HoldersView(Response, frozen=True):
    now: str
    holders: list[Worker]
    next_cursor: str | None


def _next_in_subtree(view: View, root: Run, scope: Run) -> Run | None:
    """The run after this one: the first child that has not ended by itself, else the next one beside or above it."""
    rows = view.rows(RUNS)
    found = rows.first(ACTIVE_CHILDREN, scope.id)
    while found is None and scope.id != root.id:
        assert scope.parent_id is not None, scope
        found = next(rows.ordered(ACTIVE_CHILDREN, scope.parent_id, after=ACTIVE_CHILDREN.order(scope)), None)
        scope = rows[scope.parent_id]
    return found


def _next_in_space(view: View, scope: Run) -> Run | None:
    return next(view.rows(RUNS).ordered(IN_STATE, (view.space, ACTIVE), after=scope.id), None)


@query("ops.run", "GET /ops/runs/{scopeId}", permissions=READ, errors=(NOT_FOUND,))
def run(view: View, request: GetRunOverview) -> RunView:
    """Who holds what in a run and below it, and who waits there for what."""
    root = runs.find(view, request.scope_id)
    last = position(view, request.cursor, lambda scope: runs.in_subtree(view, scope.id, root.id))
    judge, workers, waiters, cursor = WaiterFilter(view), HolderCollector(view), list[Waiter](), None
    things = walk(view, root, partial(_next_in_subtree, view, root), last)
    for examined, (place, section, record) in enumerate(things):
        if examined == request.limit:
            cursor = encode_cursor(last)
            break
        last = place
        if section is not None and section.held is not None:
            workers.add(section, record)
        elif section is not None and judge.is_waiting(record):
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
        next_cursor=cursor,
    )


@query("ops.holders", "GET /ops/holders", permissions=READ)
def holders(view: View, request: ListHolders) -> HoldersView:
    """Who holds what in the space, until when, in runs that have not ended by themselves."""
    last: Position | None = position(view, request.cursor, lambda scope: scope.space == view.space)
    workers, cursor = HolderCollector(view), None
    first = view.rows(RUNS).first(IN_STATE, (view.space, ACTIVE))
    for examined, (place, section, record) in enumerate(walk(view, first, partial(_next_in_space, view), last)):
        if examined == request.limit:
            cursor = encode_cursor(last)
            break
        last = place
        if section is not None and section.held is not None:
            workers.add(section, record)
    return HoldersView(time_text(view.read_now_ms), workers.to_views(), cursor)
