"""The calls of the API on runs: create, join by name, look up, list, cancel, complete.

A named run is a root that PUT made. Its name finds it while it is active; once it has ended in any way, the name goes
to a fresh one. The name of every other run is a label.
"""

from __future__ import annotations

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
    """child_limit: how many direct children may be active at once."""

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
    """stored_state: its own. effective: ACTIVE, or the state of the nearest ended run from this one upward."""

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


def _view(view: View, scope: Run) -> ScopeView:
    return ScopeView(
        id=scope.id,
        name=scope.name,
        parent_id=scope.parent_id,
        stored_state=scope.state,  # type: ignore[arg-type]
        effective=effective(view, scope),  # type: ignore[arg-type]
        deadline=None if scope.deadline_ms is None else time_text(scope.deadline_ms),
        created_at=time_text(scope.created_at_ms),
    )


@operation(
    "scopes.create",
    "POST /scopes",
    errors=(NOT_FOUND, CONFLICT, SCOPE_CANCELLED, DEADLINE_EXCEEDED),
    events=("scope.created",),
)
def create(context: Context, request: CreateScope) -> ScopeView:
    """Create a run, as a child of another one if `parentId` is given.

    A deadline that has passed already ends it at once. CONFLICT: the parent has as many active children as it may.
    """
    parent = None if request.parent_id is None else require_active(context, request.parent_id)
    if parent is not None:
        require_child_allowed(context, parent, "parentId")
    scope = add(context, request.name, _ms(request.deadline), parent=parent, child_limit=request.child_limit)
    context.mark_created()
    return _view(context, scope)


def _joined(view: View, request: JoinRun) -> ScopeView | None:
    scope = view.rows(RUNS).find(BY_NAME, (view.space, request.name))
    return None if scope is None or own_state(view, scope) != ACTIVE else _view(view, scope)


@operation("runs.join", "PUT /runs/{name}", repeatable=True, lookup=_joined, events=("scope.created", "scope.expired"))
def join(context: Context, request: JoinRun) -> ScopeView:
    """Join the active root run of that name, or create it. The deadline of the one that creates it stands."""
    past = context.rows(RUNS).find(BY_NAME, (context.space, request.name))
    if past is not None:  # its deadline has passed, and the sweep has not come by yet
        end(context, past, EXPIRED)
    scope = add(context, request.name, _ms(request.deadline), named=True)
    context.mark_created()
    return _view(context, scope)


def _ms(time: Time | None) -> int | None:
    return None if time is None else time_ms(time)


def _end(context: Context, scope_id: str, state: str) -> ScopeView:
    scope = find(context, scope_id)
    if effective(context, scope) == ACTIVE:
        scope = end(context, scope, state)
    return _view(context, scope)


@operation(
    "scopes.cancel",
    "POST /scopes/{scopeId}/cancel",
    audited=True,
    repeatable=True,
    urgent=True,
    errors=(NOT_FOUND,),
    events=("scope.cancelled",),
)
def cancel(context: Context, request: OneRun) -> ScopeView:
    """Cancel a run: from here on its whole subtree refuses new work. One that has ended stays as it is."""
    return _end(context, request.scope_id, CANCELLED)


@operation(
    "scopes.complete",
    "POST /scopes/{scopeId}/complete",
    repeatable=True,
    urgent=True,
    errors=(NOT_FOUND,),
    events=("scope.completed",),
)
def complete(context: Context, request: OneRun) -> ScopeView:
    """Complete a run: from here on its whole subtree refuses new work. One that has ended stays as it is."""
    return _end(context, request.scope_id, COMPLETED)


@query("scopes.get", "GET /scopes/{scopeId}", errors=(NOT_FOUND,))
def get(view: View, request: OneRun) -> ScopeView:
    """One run and whether it takes new work."""
    return _view(view, find(view, request.scope_id))


@query("scopes.list", "GET /scopes", errors=(NOT_FOUND,))
def list_some(view: View, request: ListScopes) -> Scopes:
    """Runs, oldest first: of the space, or the direct children of one; `state` is their own, stored one."""
    rows = view.rows(RUNS)
    if request.parent_id is not None:
        parent = find(view, request.parent_id)
        found, cursor = page(
            rows,
            CHILDREN,
            parent.id,
            request.limit,
            request.cursor,
            matches=lambda scope: request.state in (None, scope.state),
        )
    elif request.state is not None:
        found, cursor = page(rows, IN_STATE, (view.space, request.state), request.limit, request.cursor)
    else:
        found, cursor = page(rows, IN_SPACE, view.space, request.limit, request.cursor)
    return Scopes(scopes=[_view(view, scope) for scope in found], next_cursor=cursor)
