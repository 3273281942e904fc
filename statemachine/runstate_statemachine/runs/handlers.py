"""The API for runs: create, join by name, get, list, cancel and complete.

A named run is a root run created by PUT. Its name refers to it while it is active; after it ends, the same name creates
a new run. The names of other runs are only labels.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Annotated, Literal, TypeAlias

from msgspec import Meta

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import operation, query
from runstate_statemachine.runs.state import (
    ACTIVE,
    BY_NAME,
    CANCELLED,
    CHILDREN,
    COMPLETED,
    EXPIRED,
    IN_SPACE,
    IN_STATE,
    RUNS,
    Run,
    add,
    effective,
    end,
    find,
    is_hidden,
    own_state,
    require_active,
    require_child_allowed,
)
from runstate_statemachine.schema.errors import CONFLICT, DEADLINE_EXCEEDED, NOT_FOUND, SCOPE_CANCELLED
from runstate_statemachine.schema.types import (
    COUNT_MAX,
    LIST_LIMIT_DEFAULT,
    Cursor,
    Id,
    Limit,
    Name,
    Request,
    Response,
    Time,
    time_ms,
    time_text,
)
from runstate_statemachine.store.pagination import page

State: TypeAlias = Literal["ACTIVE", "CANCELLED", "COMPLETED", "EXPIRED"]


class CreateScope(Request, frozen=True):
    """`childLimit` is the maximum number of direct children that can be active at once."""

    name: Name | None = None
    parent_id: Id | None = None
    deadline: Time | None = None
    child_limit: Annotated[int, Meta(ge=0, le=COUNT_MAX)] | None = None


class JoinRun(Request, frozen=True):
    name: Name
    deadline: Time | None = None


class OneRun(Request, frozen=True):
    scope_id: Id


class ListScopes(Request, frozen=True):
    parent_id: Id | None = None
    state: State | None = None
    limit: Limit = LIST_LIMIT_DEFAULT
    cursor: Cursor | None = None


class ScopeView(Response, frozen=True):
    """A run.

    `storedState` is the run's own state. `effective` includes its ancestors: it is the state of the nearest run that
    has ended, or ACTIVE if none has.
    """

    id: str
    name: str | None
    parent_id: str | None
    stored_state: State
    effective: State
    deadline: str | None
    created_at: str


class Scopes(Response, frozen=True):
    scopes: list[ScopeView]
    next_cursor: str | None


def _view(view: View, run: Run) -> ScopeView:
    return ScopeView(
        id=run.id,
        name=run.name,
        parent_id=run.parent_id,
        stored_state=run.state,  # type: ignore[arg-type]
        effective=effective(view, run),  # type: ignore[arg-type]
        deadline=None if run.deadline_ms is None else time_text(run.deadline_ms),
        created_at=time_text(run.created_at_ms),
    )


@operation(
    "scopes.create",
    "POST /scopes",
    errors=(NOT_FOUND, CONFLICT, SCOPE_CANCELLED, DEADLINE_EXCEEDED),
    events=("scope.created",),
)
def create(context: Context, request: CreateScope) -> ScopeView:
    """Create a run.

    With `parentId`, the run is a child of that run. A deadline in the past ends it immediately. Fails with CONFLICT if
    the parent has reached its `childLimit`.
    """
    parent = None if request.parent_id is None else require_active(context, request.parent_id)
    if parent is not None:
        require_child_allowed(context, parent, "parentId")
    run = add(context, request.name, _ms(request.deadline), parent=parent, child_limit=request.child_limit)
    context.mark_created()
    return _view(context, run)


def _joined(view: View, request: JoinRun) -> ScopeView | None:
    run = view.rows(RUNS).find(BY_NAME, (view.space, request.name))
    return None if run is None or own_state(view, run) != ACTIVE else _view(view, run)


@operation("runs.join", "PUT /runs/{name}", idempotent=True, lookup=_joined, events=("scope.created", "scope.expired"))
def join(context: Context, request: JoinRun) -> ScopeView:
    """Join or create the active root run with this name. `deadline` applies only if the request creates the run."""
    past = context.rows(RUNS).find(BY_NAME, (context.space, request.name))
    if past is not None:  # its deadline has passed, but it has not been swept yet
        end(context, past, EXPIRED)
    run = add(context, request.name, _ms(request.deadline), named=True)
    context.mark_created()
    return _view(context, run)


def _ms(time: Time | None) -> int | None:
    return None if time is None else time_ms(time)


def _end(context: Context, scope_id: str, state: str) -> ScopeView:
    run = find(context, scope_id)
    if effective(context, run) == ACTIVE:
        run = end(context, run, state)
    return _view(context, run)


@operation(
    "scopes.cancel",
    "POST /scopes/{scopeId}/cancel",
    audited=True,
    idempotent=True,
    urgent=True,
    errors=(NOT_FOUND,),
    events=("scope.cancelled",),
)
def cancel(context: Context, request: OneRun) -> ScopeView:
    """Cancel a run. The run and its descendants reject new work from now on. An ended run is unchanged."""
    return _end(context, request.scope_id, CANCELLED)


@operation(
    "scopes.complete",
    "POST /scopes/{scopeId}/complete",
    idempotent=True,
    urgent=True,
    errors=(NOT_FOUND,),
    events=("scope.completed",),
)
def complete(context: Context, request: OneRun) -> ScopeView:
    """Complete a run. The run and its descendants reject new work from now on. An ended run is unchanged."""
    return _end(context, request.scope_id, COMPLETED)


@query("scopes.get", "GET /scopes/{scopeId}", errors=(NOT_FOUND,))
def get(view: View, request: OneRun) -> ScopeView:
    """Get a run and its effective state."""
    return _view(view, find(view, request.scope_id))


@query("scopes.list", "GET /scopes", errors=(NOT_FOUND,))
def list_some(view: View, request: ListScopes) -> Scopes:
    """List runs, oldest first. `parentId` selects the direct children of a run. `state` filters by `storedState`."""
    group: Hashable
    if request.parent_id is not None:
        index, group = CHILDREN, find(view, request.parent_id).id
    elif request.state is not None:
        index, group = IN_STATE, (view.space, request.state)
    else:
        index, group = IN_SPACE, view.space

    def matches(run: Run) -> bool:
        return request.state in (None, run.state) and not is_hidden(view, run.id)

    found, cursor = page(view.rows(RUNS), index, group, request.limit, request.cursor, matches)
    return Scopes(scopes=[_view(view, run) for run in found], next_cursor=cursor)
