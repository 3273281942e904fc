"""Say whose text a record holds, so that an erasure can find it.

The *owners* of a run are the IDs, key digests and tags of the run and its ancestors. An erasure selects the runs that
have all of its own.
"""

from collections.abc import Iterable

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import RUNS
from runstate_statemachine.runs.tombstones import TOMBSTONES
from runstate_statemachine.schema.types import Request


def of_tags(tags: Iterable[tuple[str, str]]) -> list[str]:
    return sorted(f"{name}={value}" for name, value in tags)


def of_run(view: View, scope_id: str) -> set[str]:
    """Return the owners of a run. If it was deleted without a tombstone, that is only its ID."""
    found = {scope_id}
    while (tombstone := view.rows(TOMBSTONES).get(scope_id)) is not None:
        scope_id = tombstone.ancestor_id
        found.update([scope_id, tombstone.key_digest or "", *of_tags(tombstone.tags or ())])
    if (run := view.rows(RUNS).get(scope_id)) is not None:
        for ancestor in runs.lineage(view, run):
            found.update([ancestor.id, ancestor.key_digest or "", *of_tags(ancestor.tags or ())])
    return found - {""}


def runs_of_operation(context: Context, request: Request, mark: int, event_mark: int) -> tuple[str, ...]:
    """Return the IDs of the runs whose text can be in the request or response of the operation that has just run.

    The marks are the numbers of changes and events from before it.
    """
    if context.feature_level < 7:
        return ()
    store = context.store
    found = {event[4] for _, event in store.events[event_mark:]}
    if not found:
        found = {getattr(new, "scope_id", None) for _, _, _, new in store.changes[mark:]}
    named = getattr(request, "scope_id", None)
    if named and not context.delivered_id:  # it may have expired a lease in an unrelated run on its way
        found = {one for one in found if one and runs.in_subtree(context, one, named)}
    return tuple(sorted(filter(None, found | {named})))


def of_runs(view: View, scope_ids: Iterable[str]) -> tuple[tuple[str, tuple[str, ...]], ...]:
    """Return each run with its owners, for a record that outlives tombstones."""
    return tuple((scope_id, tuple(sorted(of_run(view, scope_id)))) for scope_id in scope_ids)
