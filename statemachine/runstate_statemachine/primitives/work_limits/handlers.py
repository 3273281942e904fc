"""Operations and queries on work limits: create, change, get and list.

Names are unique within a run. Creating an existing limit checks its value; only `PATCH` changes it. Limits of ended
runs are not found.
"""

from typing import Annotated, TypeAlias

from msgspec import Meta

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, Permission, operation, query
from runstate_statemachine.primitives.work_limits import state as work_limits
from runstate_statemachine.primitives.work_limits.state import WorkLimit
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import (
    CONFLICT,
    DEADLINE_EXCEEDED,
    NOT_FOUND,
    RESOURCE_EXHAUSTED,
    SCOPE_CANCELLED,
    ApiError,
)
from runstate_statemachine.schema.types import COUNT_MAX, Id, Name, Request, Response

CONFIGURE = frozenset({Permission.RESOURCE_CONFIG})

MaxOutstanding: TypeAlias = Annotated[int, Meta(ge=1, le=COUNT_MAX)]


class CreateWorkLimit(Request, frozen=True):
    """Create a limit in the run `scope_id`. It counts the tasks that name it in that run and its descendants."""

    name: Name
    scope_id: Id
    max_outstanding: MaxOutstanding


class ChangeWorkLimit(Request, frozen=True):
    work_limit_id: Id
    max_outstanding: MaxOutstanding


class OneWorkLimit(Request, frozen=True):
    work_limit_id: Id


class ListWorkLimits(Request, frozen=True):
    pass


class WorkLimitView(Response, frozen=True):
    """A work limit and its usage.

    `outstanding` counts admitted tasks that have not ended. It can exceed `maxOutstanding` after the limit is lowered.
    """

    id: str
    name: str
    scope_id: str
    max_outstanding: int
    outstanding: int


class WorkLimits(Response, frozen=True):
    work_limits: list[WorkLimitView]


@operation(
    "work-limits.create",
    "POST /work-limits",
    permissions=CONFIGURE,
    drains=False,
    audit=Audit.FULL,
    statuses=(200, 201),
    errors=(NOT_FOUND, CONFLICT, SCOPE_CANCELLED, DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED),
    events=("work-limit.created",),
)
def create(context: Context, request: CreateWorkLimit) -> WorkLimitView:
    """Create a work limit in a run.

    If the run has a limit with this name and `maxOutstanding`, it is returned. Fails with CONFLICT if its
    `maxOutstanding` differs.
    """
    run = runs.require_active(context, request.scope_id)
    found = work_limits.find_in_run(context, run, request.name)
    if found is None:
        created = work_limits.create(context, run, request.name, request.max_outstanding)
        context.mark_created()
        return _view(context, created)
    if found.max_outstanding != request.max_outstanding:
        raise ApiError(
            CONFLICT,
            f"work limit {found.name!r} already exists with different settings: "
            f"maxOutstanding is {found.max_outstanding}, not {request.max_outstanding}; "
            f"use the existing settings, or change them with PATCH /work-limits/{found.id}",
            differs=["maxOutstanding"],
        )
    return _view(context, found)


@operation(
    "work-limits.change",
    "PATCH /work-limits/{workLimitId}",
    permissions=CONFIGURE,
    drains=False,
    audit=Audit.FULL,
    errors=(NOT_FOUND,),
    events=("work-limit.changed",),
)
def change(context: Context, request: ChangeWorkLimit) -> WorkLimitView:
    """Change the maximum number of outstanding tasks.

    If more tasks are already outstanding, no new task is admitted until enough of them have ended.
    """
    limit = work_limits.find(context, request.work_limit_id)
    if limit.max_outstanding != request.max_outstanding:
        limit = work_limits.change(context, limit, request.max_outstanding)
    return _view(context, limit)


@query("work-limits.get", "GET /work-limits/{workLimitId}", errors=(NOT_FOUND,))
def get(view: View, request: OneWorkLimit) -> WorkLimitView:
    """Get a work limit of an active run."""
    return _view(view, work_limits.find(view, request.work_limit_id))


@query("work-limits.list", "GET /work-limits")
def list_all(view: View, request: ListWorkLimits) -> WorkLimits:
    """List the work limits of the space's active runs, oldest first. A space has at most 10,000."""
    return WorkLimits([_view(view, limit) for limit in work_limits.list_in_space(view)])


def _view(view: View, limit: WorkLimit) -> WorkLimitView:
    taken = work_limits.outstanding(view, limit)
    return WorkLimitView(limit.id, limit.name, limit.scope_id, limit.max_outstanding, taken)
