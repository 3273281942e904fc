"""Remember where purged child runs were, so that the events of their ancestors stay complete.

An event names only its own run, and outlives it if the run is purged early. A tombstone is needed only while such
events are retained. It is not charged to the space, because a purge must make room.

An erasure also finds its runs through their tombstones. While one is in progress in a space, top-level runs therefore
leave them too, and no new one is dropped.
"""

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core import cleanup_hooks, events
from runstate_statemachine.core.context import Context, View, last_number
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import RUNS
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Ordered, Table
from runstate_statemachine.tenancy.spaces import DAY_MS, SPACES

DROPPED_MAX = 2  # obsolete tombstones that each new one deletes, so the limit on events also bounds their number


class Tombstone(Record, frozen=True):
    """A run that was purged early while an ancestor was kept.

    In a record from an old feature level, `ancestor_id` is the nearest ancestor that was kept, and the last three
    fields can be missing.

    Attributes:
        ancestor_id: The parent, or "" if there is none.
        position: No event from before the purge has a later position.
        forget_at_ms: The wall time by which those events are too old to be retained.
        keyed_id: The run's `runs.nearest_keyed`. With `tags`, it directs late charges.
        tags: The run's tags, with those that it inherited.
        key_digest: That of the run.
    """

    id: str
    space: str
    ancestor_id: str
    position: int
    forget_at_ms: int
    keyed_id: str | UnsetType = UNSET
    tags: tuple[tuple[str, str], ...] | UnsetType = UNSET
    key_digest: str | UnsetType = UNSET


class Erasure(Record, frozen=True):
    """What a purge must erase, and how far `erasure.step` has come. It is not charged to the space.

    Attributes:
        number: Every tombstone of the purge has a later position.
        owners: Those that a run must have. See `owners`.
        first_event: No event of those runs has an earlier position.
        waits_until_ms: The lease time until which the purge waits for runs that are in use.
        is_scanning: Whether the purge has deleted its runs, and their last events are stored.
        scan: The index of the current scan.
        position: The order value of the last record that it has examined.
    """

    purge_id: str
    space: str
    number: int
    owners: tuple[str, ...]
    first_event: int
    waits_until_ms: int
    is_scanning: bool = False
    scan: int = 0
    position: int | tuple[int, ...] | None = None


def is_or_was_in_subtree(view: View, scope_id: str, root_id: str) -> bool:
    """Like `runs.in_subtree`, for the run of a retained event. `root_id` must exist."""
    while (tombstone := view.rows(TOMBSTONES).get(scope_id)) is not None:
        scope_id = tombstone.ancestor_id
    return runs.in_subtree(view, scope_id, root_id)


def _leave(context: Context, scope_id: str, budget: int) -> int:
    """Add the tombstone of a run that is being purged, if it needs one."""
    rows, run = context.rows(TOMBSTONES), context.rows(RUNS)[scope_id]
    marked = [one for one in runs.lineage(context, run) if one.purged is True]
    erasure = context.rows(ERASURES).first(ERASURES_IN_SPACE, run.space)
    if not marked or (marked[-1].parent_id is None and erasure is None) or scope_id in rows:
        return 0
    ancestor_id = (run if context.feature_level >= 7 else marked[-1]).parent_id or ""
    forget_at_ms = context.wall_now_ms + (context.rows(SPACES)[run.space].settings.event_days + 1) * DAY_MS
    tombstone = Tombstone(scope_id, run.space, ancestor_id, last_number(context), forget_at_ms)
    if context.feature_level >= 3:
        tags = tuple(runs.tags_of(context, run).items()) or UNSET
        tombstone = replace(tombstone, keyed_id=runs.nearest_keyed(context, run).id, tags=tags)
    if context.feature_level >= 7:
        tombstone = replace(tombstone, key_digest=run.key_digest)
    rows.put(tombstone)
    changed, floor = 1, events.floor(context.store, run.space)
    while changed < min(budget, 1 + DROPPED_MAX) and (oldest := rows.first(IN_SPACE, run.space)):
        if oldest.position > floor or (erasure is not None and oldest.position > erasure.number):
            break
        rows.delete(oldest.id)
        changed += 1
    return changed


def _forget(context: Context, tombstone: Tombstone) -> None:
    context.rows(TOMBSTONES).delete(tombstone.id)


IN_SPACE: Ordered[Tombstone] = Ordered(group=lambda t: t.space, order=lambda t: (t.position, t.id), fixed=True)

TOMBSTONES = Table(
    "tombstones",
    Tombstone,
    key=lambda t: t.id,
    indexes=(IN_SPACE,),
    due=(Due("tombstones.forget", "wall", at=lambda t: t.forget_at_ms, run=_forget),),
)

ERASURES_IN_SPACE: Ordered[Erasure] = Ordered(group=lambda e: e.space, order=lambda e: e.number, fixed=True)

ERASURES = Table("erasures", Erasure, key=lambda e: e.purge_id, watchable=False, indexes=(ERASURES_IN_SPACE,))

cleanup_hooks.register_space("erasures", cleanup_hooks.delete_step(ERASURES, ERASURES_IN_SPACE))
cleanup_hooks.register_run("tombstones", remove=_leave)
cleanup_hooks.register_space("tombstones", cleanup_hooks.delete_step(TOMBSTONES, IN_SPACE))
