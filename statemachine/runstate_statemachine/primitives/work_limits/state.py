"""Work limits: how many admitted tasks that name one may be unfinished at once. The calls are in `work_limit_calls`.

A limit belongs to a run and has a name there; a task finds it by its name from its own run upward. Each admitted task
has one slot of its limit, from its first admission until it ends, over all redeliveries. How many are outstanding is
the number of slots, so that it is never counted wrong: taking a slot again and freeing one that is gone change nothing.

A limit goes with the end of its run, for all who could use it are in that run or below. Slots outlive it until their
tasks end.

Who admits a task together with other things asks `has_room`, then calls `take`, in one operation.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

import msgspec

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import ACTIVE, RUNS, Run
from runstate_statemachine.schema.errors import NOT_FOUND, RESOURCE_EXHAUSTED, ApiError
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Ordered, Sum, Table, Topic, Unique

LIMITS_MAX = 10_000  # in one space, for the list has no pages
ENDED_MAX = 256  # of an ended run and not swept yet: so many of the oldest give way to a new one

event_types(
    **{
        "work-limit_created": "a work limit was created in a run",
        "work-limit_changed": "a work limit was changed on purpose; previousMaxOutstanding: what it was",
    }
)


class WorkLimit(Record, frozen=True):
    """max_outstanding: how many slots there are. If it was lowered, more may be taken until tasks end."""

    id: str
    space: str
    scope_id: str
    name: str
    max_outstanding: int
    created_at_ms: int


class Slot(Record, frozen=True):
    """One admitted, unfinished task that counts. scope_id: of the task."""

    task_id: str
    space: str
    limit_id: str
    scope_id: str


# ---------------------------------------------------------------------- slots of tasks


def has_capacity(view: View, limit: WorkLimit, task_id: str) -> bool:
    """Whether the task may be admitted: a slot is free, or it has had one since an earlier delivery."""
    slot = view.rows(SLOTS).get(task_id)
    return (slot is not None and slot.limit_id == limit.id) or outstanding(view, limit) < limit.max_outstanding


def take(context: Context, limit: WorkLimit, task_id: str, scope_id: str) -> None:
    """Give a slot to a task of that run, to which `has_room` said yes. It keeps the one that it has."""
    assert has_capacity(context, limit, task_id), limit
    slot = context.rows(SLOTS).get(task_id)
    if slot is None:
        context.rows(SLOTS).put(Slot(task_id, limit.space, limit.id, scope_id))
    else:
        assert slot.limit_id == limit.id, (slot, limit)


def free(context: Context, task_id: str) -> None:
    """The task has ended, or is forgotten: its slot is free, if it has one."""
    if task_id in context.rows(SLOTS):
        context.rows(SLOTS).delete(task_id)


def outstanding(view: View, limit: WorkLimit) -> int:
    """How many slots are taken."""
    return view.rows(SLOTS).total(TAKEN, limit.id)


def topic(limit_id: str) -> Topic:
    """What is touched when a slot is taken or comes free."""
    return (SLOTS.name, limit_id)


# ---------------------------------------------------------------------- limits


def create(context: Context, scope: Run, name: str, max_outstanding: int) -> WorkLimit:
    """Add a limit to a run that has none of that name. Raises RESOURCE_EXHAUSTED."""
    _ensure_capacity(context)
    limit = context.rows(LIMITS).put(
        WorkLimit(context.new_id("wlm"), context.space, scope.id, name, max_outstanding, context.wall_now_ms)
    )
    facts = {"name": name, "maxOutstanding": max_outstanding}
    context.emit("work-limit.created", ("work-limit", limit.id), scope.id, **facts)
    return limit


def change(context: Context, limit: WorkLimit, max_outstanding: int) -> WorkLimit:
    """Go on with another number of slots. Tasks that have one keep it."""
    changed = context.rows(LIMITS).put(msgspec.structs.replace(limit, max_outstanding=max_outstanding))
    context.emit(
        "work-limit.changed",
        ("work-limit", limit.id),
        limit.scope_id,
        name=limit.name,
        maxOutstanding=max_outstanding,
        previousMaxOutstanding=limit.max_outstanding,
    )
    return changed


def _ensure_capacity(context: Context) -> None:
    rows = context.rows(LIMITS)
    if rows.count(IN_SPACE, context.space) < LIMITS_MAX:
        return
    oldest = list(islice(rows.ordered(IN_SPACE, context.space), ENDED_MAX))
    live = {limit.id for limit in _live(context, oldest)}
    gone = [limit.id for limit in oldest if limit.id not in live]
    if not gone:
        raise ApiError(RESOURCE_EXHAUSTED, f"the space has its maximum of {LIMITS_MAX} work limits in active runs")
    for limit_id in gone:
        rows.delete(limit_id)


# ---------------------------------------------------------------------- looking


def find(view: View, limit_id: str) -> WorkLimit:
    """The limit of that id in the request's space. Raises NOT_FOUND, also when its run has ended."""
    limit = view.rows(LIMITS).get(limit_id)
    if limit is None or limit.space != view.space or not list(_live(view, [limit])):
        raise ApiError(NOT_FOUND, f"there is no work limit {limit_id!r} in an active run of this space")
    return limit


def find_in_run(view: View, scope: Run, name: str) -> WorkLimit | None:
    """The limit of that name of exactly that run."""
    return view.rows(LIMITS).find(BY_NAME, (scope.id, name))


def find_nearest(view: View, scope: Run, name: str) -> WorkLimit:
    """The limit that a task of that run means by a name: the nearest, from the run upward. Raises NOT_FOUND."""
    for run in runs.lineage(view, scope):
        limit = find_in_run(view, run, name)
        if limit is not None:
            return limit
    raise ApiError(NOT_FOUND, f"workLimit: neither scope {scope.id} nor one above it has a work limit {name!r}")


def list_in_space(view: View) -> Iterator[WorkLimit]:
    """All limits of runs that take new work, oldest first."""
    return _live(view, view.rows(LIMITS).ordered(IN_SPACE, view.space))


def _live(view: View, limits: Iterator[WorkLimit] | list[WorkLimit]) -> Iterator[WorkLimit]:
    """Those of them whose run takes new work by now, whether or not the sweep came by."""
    takes_work: dict[str, bool] = {}
    for limit in limits:
        known = takes_work.get(limit.scope_id)
        if known is None:
            scope = view.rows(RUNS).get(limit.scope_id)
            known = scope is not None and runs.effective(view, scope) == ACTIVE
            takes_work[limit.scope_id] = known
        if known:
            yield limit


# ---------------------------------------------------------------------- the tables

BY_NAME: Unique[WorkLimit] = Unique(by=lambda w: (w.scope_id, w.name))
IN_SPACE: Ordered[WorkLimit] = Ordered(group=lambda w: w.space, order=lambda w: w.id)
IN_RUN: Ordered[WorkLimit] = Ordered(group=lambda w: w.scope_id, order=lambda w: w.id)

LIMITS = Table(
    "work_limits",
    WorkLimit,
    key=lambda w: w.id,
    space=lambda w: w.space,
    weight=lambda w: 384 + len(w.name),
    indexes=(BY_NAME, IN_SPACE, IN_RUN),
)

TAKEN: Sum[Slot] = Sum(group=lambda s: s.limit_id)
SLOTS_IN_RUN: Ordered[Slot] = Ordered(group=lambda s: s.scope_id, order=lambda s: s.task_id)

SLOTS = Table(
    "work_slots",
    Slot,
    key=lambda s: s.task_id,
    space=lambda s: s.space,
    topic=lambda s: s.limit_id,
    indexes=(TAKEN, SLOTS_IN_RUN),
)

_delete_limits = cleanup_hooks.delete_step(LIMITS, IN_RUN)
cleanup_hooks.register_run("work-limits", end=_delete_limits, remove=_delete_limits)
cleanup_hooks.register_run("work-slots", remove=cleanup_hooks.delete_step(SLOTS, SLOTS_IN_RUN))
