"""Purge ended runs before their retention period is over: on request, or to make room.

A `Purge` is a job that takes ended runs oldest first, in bounded steps. For each run it does the following:

1. It waits for the teardown, so that every waiter has been told that the run has ended.
2. It walks the subtree, and skips the run if a client still holds a lease or reservation there. Deleting those would
   hand out a slot or money that is in use. An ended run grants nothing new, so the result of the walk stays valid.
   It also skips a run that has results for which a task outside it waits, or an unfinished failure hook.
   A failed undo keeps its run too, except from an erasure.
3. It marks the run as purged. From that entry on the subtree is not found, so no reader sees a part of it.
   Its key stays ended (`ended_keys`).
4. It deletes the records, with the hooks that the end of the retention period uses.

A purge of results takes only the ended runs of one subtree. It then walks the rest of that subtree, and deletes the old
results there. Their keys can run again, so the cluster never does this by itself.

A purge by tags examines every run of the space, because a run that has ended with its parent is in no index of ended
runs. A purge with an erasure tries the runs that it has skipped again for a while, and then calls `erasure.step`.

A space has one automatic purge while its usage is at least PURGE_PERCENT of a limit, or while the leader shrinks it
for low memory. That purge spares a run for the space's `purgeGraceSeconds` after its end and after its last result, so
that waiting clients can read the results.
"""

from collections.abc import Mapping
from typing import Literal

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.runs import ended_keys, erasure, owners, retention
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import PURGEABLE, RUNS, TEARDOWNS, Run
from runstate_statemachine.runs.tombstones import ERASURES, Erasure
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Ordered, Table
from runstate_statemachine.tenancy import spaces
from runstate_statemachine.tenancy.spaces import SPACES, Space

STEP_RECORDS = 512  # runs visited and records deleted per step
RESCAN_MS = 2_000  # lease time after which an automatic purge looks again at the runs that it skipped
ERASURE_WAIT_MS = 60_000  # lease time that the workers of a stopped run get to release their leases
RETENTION_MS = 5 * 60_000  # lease time for which the result of a requested purge can be read

RUNNING: Literal["RUNNING"] = "RUNNING"
DONE: Literal["DONE"] = "DONE"

event_types(
    scope_purged="an ended run was purged with its descendants before the end of its retention period; `reason` is "
    "`space_full`, `low_memory` or `requested`"
)


class Purge(Record, frozen=True):
    """A purge and its progress. It is not charged to the space, because it must work when the space is full.

    Attributes:
        id: The space's ID for its automatic purge.
        at_ms: The lease time of the next step or, once the purge is done, at which this record is deleted.
        scope_id: The only run to purge, or None to purge all that ended by the wall time `ended_by_ms`.
        after: The position in `runs.PURGEABLE` of the last run that was taken.
        current: The run that is being walked or deleted.
        path: The position of the walk, as in `Teardown`. Empty once the run is marked.
        purged: The runs that this purge marked, not counting their descendants.
        skipped: The runs that were in use.
        under: For a purge of results, the root of its subtree.
        results_path: The position of the walk that deletes results, as in `Teardown`.
        results_after: Its position among the results of the last run on that path.
        records_max: For low memory, the size to which the automatic purge shrinks its space. It is dropped when the
            purge sleeps, because the leader then turns to other spaces.
        tags: For a purge by tags, those that a run must have, as `name=value`.
        erased_events: The number of events that its erasure has changed.
        hook_queue: The queue of a failure hook for which a run was skipped.
        failed_undo_queue: That of a failed undo for which a run was skipped, or which an erasure has given up.
    """

    id: str
    space: str
    at_ms: int
    state: str = RUNNING
    scope_id: str | None = None
    ended_by_ms: int = 0
    after: tuple[int, str] | None = None
    current: str | None = None
    path: tuple[str, ...] = ()
    purged: int = 0
    skipped: int = 0
    freed_records: int = 0
    freed_bytes: int = 0
    under: str | UnsetType = UNSET
    results_path: tuple[str, ...] | UnsetType = UNSET
    results_after: cleanup_hooks.Position | UnsetType = UNSET
    records_max: int | UnsetType = UNSET
    tags: tuple[str, ...] | UnsetType = UNSET
    erased_events: int | UnsetType = UNSET
    hook_queue: str | UnsetType = UNSET
    failed_undo_queue: str | UnsetType = UNSET

    @property
    def automatic(self) -> bool:
        return self.id == self.space


# ---------------------------------------------------------------------- starting


def start_for_run(context: Context, scope_id: str) -> Purge:
    """Start to purge one ended run, unless it is already gone."""
    purge = Purge(context.new_id("prg"), context.space, context.lease_now_ms, scope_id=scope_id)
    return context.rows(PURGES).put(_from_start(context, purge))


def start_for_tags(context: Context, tags: Mapping[str, str]) -> Purge:
    """Start to purge the ended runs that have or inherit all the tags."""
    purge = Purge(context.new_id("prg"), context.space, context.lease_now_ms, tags=tuple(owners.of_tags(tags.items())))
    return context.rows(PURGES).put(purge)


def add_erasure(context: Context, purge: Purge) -> None:
    """Make a new purge of one run, or by tags, also erase the text of its runs."""
    selected = (purge.tags or ()) if purge.scope_id is None else (purge.scope_id,)
    oldest_id = purge.scope_id
    if (run := context.rows(RUNS).get(purge.scope_id)) is not None and run.key_digest is not UNSET:
        selected = (run.key_digest,)  # after an earlier purge, the key has given its caller a new, empty run
        oldest_id = run.parent_id
    assert selected, purge
    first_event = 0 if oldest_id is None else int(oldest_id.removeprefix("scp_"), 16)
    waits_until_ms = context.lease_now_ms + ERASURE_WAIT_MS
    context.rows(ERASURES).put(Erasure(purge.id, purge.space, context.number(), selected, first_event, waits_until_ms))


def _from_start(view: View, purge: Purge) -> Purge:
    run = view.rows(RUNS).get(purge.scope_id)
    purge = replace(purge, after=None, skipped=0, hook_queue=UNSET)
    return purge if run is None else _take(purge, run)


def start_for_space(context: Context, space_id: str, older_than_ms: int) -> Purge:
    """Start to purge the runs of a space that ended at least `older_than_ms` ago."""
    ended_by_ms = context.wall_now_ms - older_than_ms
    return context.rows(PURGES).put(
        Purge(context.new_id("prg"), space_id, context.lease_now_ms, ended_by_ms=ended_by_ms)
    )


def start_for_results(context: Context, run: Run, older_than_ms: int) -> Purge:
    """Start to purge the results and the descendants of a run that ended at least `older_than_ms` ago."""
    purge = start_for_space(context, run.space, older_than_ms)
    return context.rows(PURGES).put(replace(purge, under=run.id, results_path=(run.id,)))


def start_if_needed(context: Context, space_id: str) -> None:
    """Start the automatic purge of a space that needs room and has ended runs, unless it exists."""
    if context.rows(RUNS).count(PURGEABLE, space_id) and space_id not in context.rows(PURGES):
        space = context.rows(SPACES).get(space_id)
        if space is not None and _needs_room(context, space):
            context.rows(PURGES).put(Purge(space_id, space_id, context.lease_now_ms))


def shrink(context: Context, space_id: str, records: int) -> None:
    """Purge the oldest ended runs of a space until it has at most `records`, or no more can be taken now."""
    if can_shrink(context, space_id):
        purge = context.rows(PURGES).get(space_id) or Purge(space_id, space_id, context.lease_now_ms)
        context.rows(PURGES).put(replace(purge, records_max=records))


def can_shrink(view: View, space_id: str) -> bool:
    """Return whether an automatic purge of the space may find a run to take. One that sleeps has found none."""
    space, purge = view.rows(SPACES).get(space_id), view.rows(PURGES).get(space_id)
    if space is None or not spaces.allows_automatic_purge(view, space):
        return False
    return view.rows(RUNS).count(PURGEABLE, space_id) > 0 and (purge is None or purge.at_ms <= view.lease_now_ms + 1)


def _needs_room(view: View, space: Space, records_max: int | UnsetType = UNSET) -> bool:
    too_large = records_max is not UNSET and spaces.usage_of(view, space.id)[0] > records_max
    return (too_large or spaces.is_almost_full(view.store, space)) and spaces.allows_automatic_purge(view, space)


def _on_settings_changed(context: Context, space: Space) -> None:
    """Apply new limits or a new grace period now, also to a purge that is sleeping."""
    purge = context.rows(PURGES).get(space.id)
    if purge is None:
        start_if_needed(context, space.id)
    else:
        context.rows(PURGES).put(replace(purge, at_ms=context.lease_now_ms))


# ---------------------------------------------------------------------- steps


def _step(context: Context, purge: Purge) -> None:
    context.space = purge.space
    space = context.rows(SPACES)[purge.space]
    if purge.state == DONE or space.deleted:
        context.rows(PURGES).delete(purge.id)
        return
    if (started := context.rows(ERASURES).get(purge.id)) is not None and started.is_scanning:
        erased_events = (purge.erased_events or 0) + erasure.step(context, started)
        _finish(context, replace(purge, erased_events=erased_events), space)
        return
    grace_ms = spaces.purge_grace_ms(context, space) if purge.automatic else 0
    if purge.records_max is not UNSET:
        retention.drop_events(context)
    left = STEP_RECORDS
    while left > 0:
        if purge.path:
            purge, spent = _walk(context, purge, grace_ms, left)
        elif purge.current is not None:
            purge, spent = _delete(context, purge, purge.current, left)
        elif (run := _next_run(context, purge, space)) is not None:
            context.examine()
            purge, spent = _take(purge, run), 1
        elif purge.results_path:
            purge, spent = _delete_results(context, purge, list(purge.results_path), left)
        else:
            _finish(context, purge, space)
            return
        left -= spent
    context.rows(PURGES).put(replace(purge, at_ms=context.lease_now_ms + 1))


def _next_run(view: View, purge: Purge, space: Space) -> Run | None:
    if purge.scope_id is not None or (purge.automatic and not _needs_room(view, space, purge.records_max)):
        return None
    if purge.tags is not UNSET:
        return next(view.rows(RUNS).ordered(runs.IN_SPACE, space.id, after=purge.after and purge.after[1]), None)
    ended_by_ms = view.wall_now_ms - spaces.purge_grace_ms(view, space) if purge.automatic else purge.ended_by_ms
    run = next(view.rows(RUNS).ordered(PURGEABLE, space.id, after=purge.after), None)
    return None if run is None or (run.ended_at_ms or 0) > ended_by_ms else run


def _take(purge: Purge, run: Run) -> Purge:
    return replace(purge, after=PURGEABLE.order(run), current=run.id, path=(run.id,))


def _walk(context: Context, purge: Purge, grace_ms: int, budget: int) -> tuple[Purge, int]:
    """Check up to `budget` runs of the current subtree, and mark it after the last. Also return the budget spent."""
    rows, teardowns, path = context.rows(RUNS), context.rows(TEARDOWNS), list(purge.path)
    top = rows.get(path[0])
    if top is None or runs.is_purged(context, top):  # by its retention period or by another purge
        return replace(purge, path=()), 1
    if not _selects(context, purge, top):
        return replace(purge, current=None, path=()), 1
    if any(run.id in teardowns for run in runs.lineage(context, top)):
        return purge, budget
    erases = purge.id in context.rows(ERASURES)
    failed_undo_queue = cleanup_hooks.failed_undo(context, top.id) or purge.failed_undo_queue
    if cleanup_hooks.run_is_awaited(context, top.id, erases=erases):
        hook_queue = cleanup_hooks.pending_failure_hook(context, top.id) or purge.hook_queue
        if not erases:
            purge = replace(purge, failed_undo_queue=failed_undo_queue)
        return replace(purge, current=None, path=(), skipped=purge.skipped + 1, hook_queue=hook_queue), 1
    for spent in range(1, budget + 1):
        run = rows.get(path[-1])
        if run is not None and run.id in teardowns:
            break
        if run is not None and _in_use(context, run, grace_ms):
            return replace(purge, current=None, path=(), skipped=purge.skipped + 1), spent
        runs.walk_on(context, path, descend=run is not None)
        if not path:
            _mark(context, top, purge)
            return replace(purge, path=(), purged=purge.purged + 1, failed_undo_queue=failed_undo_queue), spent
    return replace(purge, path=tuple(path)), budget


def _selects(view: View, purge: Purge, run: Run) -> bool:
    """A purge by tags selects only the topmost runs, so that each subtree is purged whole or not at all."""
    if (tags := purge.tags) is UNSET:
        return purge.under is UNSET or runs.in_subtree(view, run.id, purge.under)

    def matches(one: Run) -> bool:
        return runs.ended(view, one) is not None and owners.of_run(view, one.id).issuperset(tags)

    parent = view.rows(RUNS).get(run.parent_id)
    return not run.holds_results_of_parent and matches(run) and not (parent is not None and matches(parent))


def _in_use(view: View, run: Run, grace_ms: int) -> bool:
    # Lease time stops during an outage, so clients get the whole grace period to read.
    if run.last_outcome_ms is not UNSET and run.last_outcome_ms + grace_ms > view.lease_now_ms:
        return True
    return cleanup_hooks.run_in_use(view, run.id)


def _mark(context: Context, run: Run, purge: Purge) -> None:
    reason = "requested"
    if purge.automatic:
        reason = "space_full" if purge.records_max is UNSET else "low_memory"
        retention.note_purge(context, run, reason)
    if context.feature_level >= 9:
        ended_keys.keep(context, run)
    context.rows(RUNS).put(replace(run, purged=True))
    context.emit("scope.purged", ("scope", run.id), run.id, name=run.name, parentId=run.parent_id, reason=reason)


def _delete(context: Context, purge: Purge, scope_id: str, budget: int) -> tuple[Purge, int]:
    """Delete up to `budget` records of the current subtree. Also return the budget spent."""
    before = spaces.usage_of(context, purge.space)
    spent = runs.remove_subtree(context, scope_id, budget)
    purge = replace(purge, current=scope_id if scope_id in context.rows(RUNS) else None)
    return _count_freed(context, purge, before), max(spent, 1)


def _delete_results(context: Context, purge: Purge, path: list[str], budget: int) -> tuple[Purge, int]:
    """Examine up to `budget` results of the last run on the path, and delete old ones. Also return the budget spent."""
    rows, before = context.rows(RUNS), spaces.usage_of(context, purge.space)
    run, after, spent = rows.get(path[-1]), None, 0
    # A task group's caller reads the results together, when the group ends.
    if run is not None and (not run.belongs_to_group or (run.ended_at_ms or runs.NEVER_MS) <= purge.ended_by_ms):
        position = purge.results_after or None
        after, spent = cleanup_hooks.purge_results(context, run.id, purge.ended_by_ms, position, budget)
    if after is None:
        runs.walk_on(context, path, descend=run is not None)
    purge = replace(purge, results_path=tuple(path), results_after=after or UNSET)
    before = max(before, spaces.usage_of(context, purge.space))  # ending an abandoned group's run adds a teardown
    return _count_freed(context, purge, before), max(spent, 1)


def _count_freed(view: View, purge: Purge, before: tuple[int, int]) -> Purge:
    records, size = spaces.usage_of(view, purge.space)
    return replace(
        purge, freed_records=purge.freed_records + before[0] - records, freed_bytes=purge.freed_bytes + before[1] - size
    )


def _finish(context: Context, purge: Purge, space: Space) -> None:
    """End a purge that has no run left to take. An automatic one sleeps if it is still needed."""
    rows, now_ms = context.rows(PURGES), context.lease_now_ms
    if (pending := context.rows(ERASURES).get(purge.id)) is not None:
        _continue_erasure(context, purge, pending)
        return
    if not purge.automatic:
        rows.put(replace(purge, state=DONE, at_ms=now_ms + RETENTION_MS))
        return
    oldest = context.rows(RUNS).first(PURGEABLE, space.id)
    if oldest is None or not _needs_room(context, space, purge.records_max):
        rows.delete(purge.id)
        return
    grace_left_ms = (oldest.ended_at_ms or 0) + spaces.purge_grace_ms(context, space) - context.wall_now_ms
    rows.put(Purge(space.id, space.id, now_ms + (grace_left_ms if grace_left_ms > 0 else RESCAN_MS)))


def _continue_erasure(context: Context, purge: Purge, pending: Erasure) -> None:
    now_ms = context.lease_now_ms
    if purge.skipped and now_ms < pending.waits_until_ms:
        context.rows(PURGES).put(replace(_from_start(context, purge), at_ms=now_ms + RESCAN_MS))
        return
    context.rows(ERASURES).put(replace(pending, is_scanning=True))
    context.rows(PURGES).put(replace(purge, at_ms=now_ms + 1))


# ---------------------------------------------------------------------- table

IN_SPACE: Ordered[Purge] = Ordered(group=lambda p: p.space, order=lambda p: p.id, fixed=True)

PURGES = Table(
    "purges",
    Purge,
    key=lambda p: p.id,
    indexes=(IN_SPACE,),
    due=(Due("purges.step", "lease", at=lambda p: p.at_ms, run=_step),),
)

cleanup_hooks.register_space("purges", cleanup_hooks.delete_step(PURGES, IN_SPACE))
spaces.SETTINGS_OBSERVERS.append(_on_settings_changed)
