"""The topics that wake a watch only for events that its filter can match.

An event touches the topics of its subject, its type, and its run with all ancestors. Storing it touches the topic of
its space. A watch waits on the narrowest of these that its filter names.

A sleeping watch skips the entries that did not wake it. A missing topic therefore loses an event, so `of_events` must
cover everything that `watch.Filter` accepts.
"""

from collections.abc import Collection

from runstate_statemachine.core.context import View
from runstate_statemachine.core.events import EVENTS
from runstate_statemachine.runs.state import RUNS, lineage_topics
from runstate_statemachine.runs.tombstones import TOMBSTONES
from runstate_statemachine.store.tables import Store, Topic

_NAME = EVENTS.name


def of_filter(
    view: View, aggregate: tuple[str, str] | None, scope_id: str | None, types: Collection[str]
) -> list[Topic]:
    """Return the topics of a watch. Every event that matches its filter touches one of them."""
    if aggregate is not None:
        return [(_NAME, (view.space, *aggregate))]
    if scope_id is not None:  # the purge of an ancestor ends the watch too
        return [(_NAME, scope_id), *lineage_topics(view, scope_id)]
    if types:
        return [(_NAME, (view.space, _family(type_) if type_.endswith(".*") else type_)) for type_ in types]
    return [(_NAME, view.space)]


def of_events(store: Store) -> list[Topic]:
    """Return the topics that the events of the current entry touch, apart from those of their spaces."""
    runs, tombstones = store.rows(RUNS), store.rows(TOMBSTONES)
    found: dict[object, None] = {}
    for space, (_, type_, kind, id_, scope_id, _) in store.events:
        found[space, kind, id_] = None
        if (space, type_) not in found:
            found[space, type_] = found[space, _family(type_)] = None
        while scope_id is not None and scope_id not in found:
            found[scope_id] = None
            if (run := runs.get(scope_id)) is not None:
                scope_id = run.parent_id
            elif (tombstone := tombstones.get(scope_id)) is not None:
                scope_id = tombstone.ancestor_id
    return [(_NAME, value) for value in found]


def _family(type_: str) -> str:
    return type_.partition(".")[0] + ".*"
