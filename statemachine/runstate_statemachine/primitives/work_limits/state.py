"""Work limits, which bound the number of admitted but unfinished tasks, and the slots that count those tasks.

A limit has a name within its run. A task looks the name up in its own run and then in the ancestors. An admitted task
holds one slot from its first admission until it ends, across redeliveries. The outstanding count is derived from the
slot records, so it cannot drift: taking or freeing a slot twice changes nothing.

A limit is deleted when its run ends, because only that run and its descendants can use it. Its slots remain until their
tasks end.

To admit a task atomically with other resources, call `has_capacity` and then `take` in one operation.
"""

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

LIMITS_MAX = 10_000  # per space, because the list is not paginated
ENDED_MAX = 256  # oldest limits that a full space checks for an ended run, to evict them

event_types(
    **{
        "work-limit_created": "a work limit was created in a run",
        "work-limit_changed": "a work limit was changed; `previousMaxOutstanding` is its previous value",
    }
)


class WorkLimit(Record, frozen=True):
    """A limit of `max_outstanding` slots. After it is lowered, more slots may be in use until tasks end."""

    id: str
    space: str
    scope_id: str
    name: str
    max_outstanding: int
    created_at_ms: int


class Slot(Record, frozen=True):
    """An admitted, unfinished task that counts against a limit. `scope_id` is the task's run."""

    task_id: str
    space: str
    limit_id: str
    scope_id: str


# ---------------------------------------------------------------------- slots of tasks


def has_capacity(view: View, limit: WorkLimit, task_id: str) -> bool:
    """Return whether the task can be admitted: a slot is free, or the task has one from an earlier delivery."""
    slot = view.rows(SLOTS).get(task_id)
    return (slot is not None and slot.limit_id == limit.id) or outstanding(view, limit) < limit.max_outstanding


def take(context: Context, limit: WorkLimit, task_id: str, scope_id: str) -> None:
    """Give the task a slot, unless it already has one. `has_capacity` must have returned True."""
    assert has_capacity(context, limit, task_id), limit
    slot = context.rows(SLOTS).get(task_id)
    if slot is None:
        context.rows(SLOTS).put(Slot(task_id, limit.space, limit.id, scope_id))
    else:
        assert slot.limit_id == limit.id, (slot, limit)


def free(context: Context, task_id: str) -> None:
    """Free the slot of a task that has ended or been purged, if it has one."""
    if task_id in context.rows(SLOTS):
        context.rows(SLOTS).delete(task_id)


def outstanding(view: View, limit: WorkLimit) -> int:
    """Return the number of slots in use."""
    return view.rows(SLOTS).total(TAKEN, limit.id)


def topic(limit_id: str) -> Topic:
    """Return the topic that is notified when a slot is taken or freed."""
    return (SLOTS.name, limit_id)


# ---------------------------------------------------------------------- limits


def create(context: Context, run: Run, name: str, max_outstanding: int) -> WorkLimit:
    """Create a limit whose name is not yet used in the run. Raises RESOURCE_EXHAUSTED."""
    _ensure_capacity(context)
    limit = context.rows(LIMITS).put(
        WorkLimit(context.new_id("wlm"), context.space, run.id, name, max_outstanding, context.wall_now_ms)
    )
    facts = {"name": name, "maxOutstanding": max_outstanding}
    context.emit("work-limit.created", ("work-limit", limit.id), run.id, **facts)
    return limit


def change(context: Context, limit: WorkLimit, max_outstanding: int) -> WorkLimit:
    """Change the number of slots. Tasks keep the slots that they hold."""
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
        raise ApiError(
            RESOURCE_EXHAUSTED,
            f"failed to create the work limit: the space has its maximum of {LIMITS_MAX} work limits in active runs; "
            "end runs that are no longer needed",
        )
    for limit_id in gone:
        rows.delete(limit_id)


# ---------------------------------------------------------------------- lookups


def find(view: View, limit_id: str) -> WorkLimit:
    """Return the limit with this ID in the request's space. Raises NOT_FOUND, also if its run has ended."""
    limit = view.rows(LIMITS).get(limit_id)
    if limit is None or limit.space != view.space or not list(_live(view, [limit])):
        raise ApiError(NOT_FOUND, f"there is no work limit {limit_id!r} in an active run of this space")
    return limit


def find_in_run(view: View, run: Run, name: str) -> WorkLimit | None:
    """Return the limit with this name in exactly this run, or None."""
    return view.rows(LIMITS).find(BY_NAME, (run.id, name))


def find_nearest(view: View, run: Run, name: str) -> WorkLimit:
    """Return the limit with this name in the run or in its nearest ancestor that has one. Raises NOT_FOUND."""
    for ancestor in runs.lineage(view, run):
        limit = find_in_run(view, ancestor, name)
        if limit is not None:
            return limit
    raise ApiError(NOT_FOUND, f"workLimit: there is no work limit {name!r} in run {run.id} or its ancestors")


def list_in_space(view: View) -> Iterator[WorkLimit]:
    """Iterate over the limits of the space's active runs, oldest first."""
    return _live(view, view.rows(LIMITS).ordered(IN_SPACE, view.space))


def _live(view: View, limits: Iterator[WorkLimit] | list[WorkLimit]) -> Iterator[WorkLimit]:
    """Yield the limits whose run is active, excluding runs whose end the sweep has not processed yet."""
    takes_work: dict[str, bool] = {}
    for limit in limits:
        known = takes_work.get(limit.scope_id)
        if known is None:
            run = view.rows(RUNS).get(limit.scope_id)
            known = run is not None and runs.effective(view, run) == ACTIVE
            takes_work[limit.scope_id] = known
        if known:
            yield limit


# ---------------------------------------------------------------------- tables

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
