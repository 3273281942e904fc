"""Runs, which the API calls scopes: a tree, each with a state, and when a subtree has ended.

A run ends by itself (cancelled, completed, its deadline) or because one above it ended; from that same entry on its
whole subtree refuses new work. Nothing below is rewritten for that: whoever takes work in a run asks `require_active`,
which walks up at most DEPTH_MAX records and judges deadlines by now, whether or not the sweep came by. What waits in
the subtree is cancelled in bounded steps afterwards, and a week after its end the run and all in it is forgotten.

A stored state leaves ACTIVE once, in `end`. A run is forgotten only after all below it, so a parent is always there.
The calls of the API are in `runs`.

How a run begins, whoever asks for one: a place below its parent, its record, the event.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.schema.errors import (
    CONFLICT,
    DEADLINE_EXCEEDED,
    NOT_FOUND,
    SCOPE_CANCELLED,
    VALIDATION_FAILED,
    ApiError,
    ErrorCode,
)
from runstate_statemachine.schema.types import Record, time_text
from runstate_statemachine.store.tables import Due, Ordered, Rows, Table, Topic, Unique
from runstate_statemachine.tenancy.spaces import effective_retention_ms

DEPTH_MAX = 64  # of a run in its tree; a root has depth 1
NEVER_MS = 1 << 62  # orders what has no deadline behind everything that has one
RETENTION_MS = 7 * 86_400_000  # wall time for which a run that ended is kept
STEP_RECORDS = 256  # records that one step of bookkeeping changes
ENDED_REASON = "scope_cancelled"  # why pending work in an ended run is cancelled, where its end says nothing else

ACTIVE = "ACTIVE"
CANCELLED = "CANCELLED"
COMPLETED = "COMPLETED"
EXPIRED = "EXPIRED"
END_EVENTS = {CANCELLED: "scope.cancelled", COMPLETED: "scope.completed", EXPIRED: "scope.expired"}  # state to event


class Run(Record, frozen=True):
    """One run. Times are wall time.

    named: made by PUT, so that its name finds it while it is active; else the name is a label. generation_floor: the
    highest generation of any key of the run that was forgotten; the next owner of such a key gets a higher one.
    forget_at_ms: when what is left of it goes; None while it is active. ended_at_ms: when it ended, by its deadline at
    the latest. cancels_as: the reason with which pending work in it is cancelled once it has ended. ends_as: the state
    that its deadline brings.
    """

    id: str
    space: str
    name: str | None
    named: bool
    parent_id: str | None
    depth: int
    state: str
    deadline_ms: int | None
    child_limit: int | None
    created_at_ms: int
    forget_at_ms: int | None = None
    generation_floor: int = 0
    cancels_as: str = ""
    ended_at_ms: int | None = None
    ends_as: str = EXPIRED


class Teardown(Record, frozen=True):
    """What is left of the bookkeeping for a run that ended: a walk over its subtree, one bounded step at a time.

    path: where the walk is, from the run that ended down to the one whose dependents are next. at_ms: lease time.
    """

    scope_id: str
    space: str
    path: tuple[str, ...]
    at_ms: int


event_types(
    scope_created="a run was created",
    scope_cancelled="a run was cancelled",
    scope_completed="a run was completed",
    scope_expired="a run's deadline passed",
)


# ---------------------------------------------------------------------- how a run ends and what follows


def end(context: Context, scope: Run, state: str, cancels_as: str = ENDED_REASON) -> Run:
    """Move an active run into one of the ended states; the only place where a run ends.

    cancels_as: the reason with which pending work in its subtree is cancelled.
    """
    assert scope.state == ACTIVE, scope
    now_ms, deadline_ms = context.wall_now_ms, scope.deadline_ms
    ended_scope = msgspec.structs.replace(
        scope,
        state=state,
        forget_at_ms=now_ms + effective_retention_ms(context, RETENTION_MS),
        cancels_as=cancels_as,
        ended_at_ms=now_ms if deadline_ms is None else min(now_ms, deadline_ms),
    )
    context.rows(RUNS).put(ended_scope)
    context.rows(TEARDOWNS).put(
        Teardown(scope_id=scope.id, space=scope.space, path=(scope.id,), at_ms=context.lease_now_ms)
    )
    context.emit(END_EVENTS[state], ("scope", scope.id), scope.id, name=scope.name, parentId=scope.parent_id)
    return ended_scope


def retain_until(context: Context, scope: Run, until_ms: int) -> None:
    """Keep a run that has ended, with what is in it, at least until that wall time."""
    if scope.forget_at_ms is not None and scope.forget_at_ms < until_ms:
        context.rows(RUNS).put(msgspec.structs.replace(scope, forget_at_ms=until_ms))


def _expire(context: Context, scope: Run) -> None:
    end(context, scope, scope.ends_as, scope.cancels_as or ENDED_REASON)


def _tear_down(context: Context, teardown: Teardown) -> None:
    """Cancel what waits in the subtree, run by run, a bounded number of records; go on from there the next time."""
    rows, path, left = context.rows(RUNS), list(teardown.path), STEP_RECORDS
    while path and left > 0:
        scope = rows.get(path[-1])
        # One that ended by itself has its own walk over all that is below it.
        ours = scope is not None and (len(path) == 1 or scope.state == ACTIVE)
        if ours:
            left -= cleanup_hooks.end_run(context, path[-1], left)
            if left <= 0:
                break
        left -= 1
        _walk_on(rows, path, descend=ours)
    if path:
        at_ms = context.lease_now_ms + 1
        context.rows(TEARDOWNS).put(msgspec.structs.replace(teardown, path=tuple(path), at_ms=at_ms))
    else:
        context.rows(TEARDOWNS).delete(teardown.scope_id)


def _walk_on(rows: Rows[Run], path: list[str], descend: bool) -> None:
    """Move the path to the next run of the subtree that it starts with; empty it after the last."""
    child = rows.first(CHILDREN, path[-1]) if descend else None
    while child is None and len(path) > 1:
        last = path.pop()
        child = next(rows.ordered(CHILDREN, path[-1], after=last), None)
    if child is None:
        path.clear()
    else:
        path.append(child.id)


def _purge(context: Context, scope: Run) -> None:
    remove_subtree(context, scope.id, STEP_RECORDS)
    left = context.rows(RUNS).get(scope.id)
    if left is not None:
        context.rows(RUNS).put(msgspec.structs.replace(left, forget_at_ms=context.wall_now_ms + 1))


def remove_subtree(context: Context, scope_id: str, budget: int) -> int:
    """Delete a run with everything in and below it, the deepest first, in bounded steps.

    budget: records to delete at most. Returns how many were; the run itself goes last.
    """
    rows, left = context.rows(RUNS), budget
    while left > 0 and scope_id in rows:
        scope = rows[scope_id]
        while (child := rows.first(CHILDREN, scope.id)) is not None:
            scope = child
        left -= cleanup_hooks.purge_run(context, scope.id, left)
        if left <= 0:
            break
        if scope.id in context.rows(TEARDOWNS):
            context.rows(TEARDOWNS).delete(scope.id)
        rows.delete(scope.id)
        left -= 1
    return budget - left


# ---------------------------------------------------------------------- tables

BY_NAME: Unique[Run] = Unique(by=lambda s: (s.space, s.name) if s.named else None, states=(ACTIVE,))
IN_SPACE: Ordered[Run] = Ordered(group=lambda s: s.space, order=lambda s: s.id, fixed=True)
IN_STATE: Ordered[Run] = Ordered(group=lambda s: (s.space, s.state), order=lambda s: s.id)
CHILDREN: Ordered[Run] = Ordered(group=lambda s: s.parent_id, order=lambda s: s.id, fixed=True)
ACTIVE_CHILDREN: Ordered[Run] = Ordered(
    group=lambda s: s.parent_id,
    order=lambda s: (NEVER_MS if s.deadline_ms is None else s.deadline_ms, s.id),
    states=(ACTIVE,),
)

RUNS = Table(
    "scopes",
    Run,
    key=lambda s: s.id,
    space=lambda s: s.space,
    weight=lambda s: 512 + len(s.name or ""),
    indexes=(BY_NAME, IN_SPACE, IN_STATE, CHILDREN, ACTIVE_CHILDREN),
    due=(
        Due("scopes.expire", "wall", at=lambda s: s.deadline_ms, run=_expire, states=(ACTIVE,)),
        Due("scopes.forget", "wall", at=lambda s: s.forget_at_ms, run=_purge),
    ),
)

ENDED_IN_SPACE: Ordered[Teardown] = Ordered(group=lambda t: t.space, order=lambda t: t.scope_id, fixed=True)

TEARDOWNS = Table(
    "teardowns",
    Teardown,
    key=lambda t: t.scope_id,
    space=lambda t: t.space,
    weight=lambda t: 256 + 32 * len(t.path),
    indexes=(ENDED_IN_SPACE,),
    due=(Due("scopes.tear-down", "lease", at=lambda t: t.at_ms, run=_tear_down),),
)


# ---------------------------------------------------------------------- what other primitives ask


def find(view: View, scope_id: str) -> Run:
    """The run of that id in the request's space. Raises NOT_FOUND."""
    scope = view.rows(RUNS).get(scope_id)
    if scope is None or scope.space != view.space:
        raise ApiError(NOT_FOUND, f"there is no scope {scope_id!r} in this space")
    return scope


def require_active(view: View, scope_id: str) -> Run:
    """The run, if it takes new work.

    Raises NOT_FOUND, SCOPE_CANCELLED (it or an ancestor was cancelled or completed) or DEADLINE_EXCEEDED.
    """
    scope = find(view, scope_id)
    error = ended(view, scope)
    if error is not None:
        raise ApiError(error, f"scope {scope_id} is {effective(view, scope)} and takes no new work")
    return scope


def ended(view: View, scope: Run) -> ErrorCode | None:
    """With which code the run refuses new work now; None while it is active."""
    state = effective(view, scope)
    if state == ACTIVE:
        return None
    return DEADLINE_EXCEEDED if state == EXPIRED else SCOPE_CANCELLED


def effective(view: View, scope: Run) -> str:
    """ACTIVE, or the state of the nearest run that ended, from this one upward."""
    for run in lineage(view, scope):
        state = own_state(view, run)
        if state != ACTIVE:
            return state
    return ACTIVE


def pending_reason(view: View, scope: Run) -> str | None:
    """Why pending work in the run is cancelled now; None while the run is active."""
    first = first_end(view, scope)
    return None if first is None else first.cancels_as or ENDED_REASON


def first_end(view: View, scope: Run) -> Run | None:
    """The run that ended first by now, of this one and those above it; of several at one moment the nearest.

    It says why the work in the run is over, and goes on saying the same whatever else ends later.
    """
    first: tuple[int, Run] | None = None
    for run in lineage(view, scope):
        at_ms = ended_at_ms(view, run)
        if at_ms is not None and (first is None or at_ms < first[0]):
            first = at_ms, run
    return None if first is None else first[1]


def ended_at_ms(view: View, scope: Run) -> int | None:
    """Wall time at which the run itself ended, judged by now; None while it has not."""
    if scope.state != ACTIVE:
        return scope.ended_at_ms or 0
    return None if own_state(view, scope) == ACTIVE else scope.deadline_ms


def own_state(view: View, scope: Run) -> str:
    """The run's own state judged by now, whatever became of those above it."""
    if scope.state == ACTIVE and scope.deadline_ms is not None and scope.deadline_ms <= view.wall_now_ms:
        return scope.ends_as
    return scope.state


def lineage(view: View, scope: Run) -> Iterator[Run]:
    """The run, its parent, and so on up to the root."""
    rows = view.rows(RUNS)
    while True:
        yield scope
        if scope.parent_id is None:
            return
        scope = rows[scope.parent_id]


def in_subtree(view: View, scope_id: str, root_id: str) -> bool:
    """Whether the first run is the second or below it; one that was forgotten is only itself."""
    if scope_id == root_id:
        return True
    scope = view.rows(RUNS).get(scope_id)
    return scope is not None and any(run.id == root_id for run in lineage(view, scope))


def lineage_topics(view: View, scope_id: str) -> list[Topic]:
    """What changes when the run or one above it ends: the topics of a long poll that ends with the run."""
    scope = view.rows(RUNS).get(scope_id)
    if scope is None:
        return [(RUNS.name, scope_id)]
    return [(RUNS.name, run.id) for run in lineage(view, scope)]


# ---------------------------------------------------------------------- generations of forgotten keys


def first_generation(scope: Run) -> int:
    """The generation for the first owner of a key that the run does not know, or does not know any more."""
    return scope.generation_floor + 1


def raise_generation_floor(context: Context, scope_id: str, generation: int) -> None:
    """Note the last generation of a key whose record is about to be dropped while its run lives."""
    rows = context.rows(RUNS)
    scope = rows.get(scope_id)
    if scope is not None and generation > scope.generation_floor:
        rows.put(msgspec.structs.replace(scope, generation_floor=generation))


def require_child_allowed(context: Context, parent: Run, field: str) -> None:
    """Whether an active run may have one more child. field: of the request, that names the parent.

    Raises VALIDATION_FAILED for one too deep in its tree, CONFLICT for one with as many active children as it may have.
    """
    if parent.depth >= DEPTH_MAX:
        raise ApiError(
            VALIDATION_FAILED, f"{field}: runs are nested at most {DEPTH_MAX} deep, and this parent is there"
        )
    if parent.child_limit is None:
        return
    active = context.rows(RUNS).count(ACTIVE_CHILDREN, parent.id, after=(context.wall_now_ms + 1,))
    if active >= parent.child_limit:
        raise ApiError(
            CONFLICT,
            f"scope {parent.id} has {active} active children, its childLimit is {parent.child_limit}",
            childLimit=parent.child_limit,
            activeChildren=active,
        )


def add(
    context: Context,
    name: str | None,
    deadline_ms: int | None,
    *,
    named: bool = False,
    parent: Run | None = None,
    child_limit: int | None = None,
    cancels_as: str = "",
    ends_as: str = EXPIRED,
) -> Run:
    """A new run, below a parent that has a place for it. named: by PUT, so that its name finds it.

    deadline_ms: wall time; one that has passed already ends it at once. cancels_as, ends_as: why pending work in it is
    cancelled, and the state it is in, once its deadline has passed.
    """
    scope = context.rows(RUNS).put(
        Run(
            id=context.new_id("scp"),
            space=context.space,
            name=name,
            named=named,
            parent_id=None if parent is None else parent.id,
            depth=1 if parent is None else parent.depth + 1,
            state=ACTIVE,
            deadline_ms=deadline_ms,
            child_limit=child_limit,
            created_at_ms=context.wall_now_ms,
            cancels_as=cancels_as,
            ends_as=ends_as,
        )
    )
    deadline = None if deadline_ms is None else time_text(deadline_ms)
    context.emit("scope.created", ("scope", scope.id), scope.id, name=name, parentId=scope.parent_id, deadline=deadline)
    return scope
