"""What shortens the retention of ended runs, and by how much.

A space purges its ended runs early when it is almost full, or when all spaces together exceed the memory ceiling. Only
the nodes can measure memory, so the leader sets that ceiling and chooses the spaces
(`runstate_cluster.replica.schedulers.memory_ceiling`). Neither record here is charged to a space.
"""

from runstate_statemachine.core import cleanup_hooks, events
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.runs.state import RETENTION_MS, Run
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Ordered, Table
from runstate_statemachine.tenancy import spaces

EVENTS_SPARED = 10_000  # by a purge for low memory, so that their readers can still fall behind a little


class MemoryCeiling(Record, frozen=True):
    """How many records fit in the nodes' memory. It exists from when memory gets low until there is room again.

    Attributes:
        records: The ceiling for all spaces together.
        used_permille: The fullest node's share of its high mark when `records` was set.
    """

    records: int
    used_permille: int


class EarlyPurge(Record, frozen=True):
    """The run that a space's automatic purge took last: when it ended, and the `reason` of its event."""

    space: str
    ended_at_ms: int
    cause: str


IN_SPACE: Ordered[EarlyPurge] = Ordered(group=lambda p: p.space, order=lambda p: p.space, fixed=True)

CEILING = Table("memory_ceiling", MemoryCeiling, key=lambda _: "ceiling", watchable=False)
EARLY_PURGES = Table("early_purges", EarlyPurge, key=lambda p: p.space, watchable=False, indexes=(IN_SPACE,))


def ceiling(view: View) -> MemoryCeiling | None:
    return view.rows(CEILING).get("ceiling")


def note_purge(context: Context, run: Run, cause: str) -> None:
    """Record that the automatic purge has taken a run, unless it has taken one that ended later."""
    last, ended_at_ms = context.rows(EARLY_PURGES).get(run.space), run.ended_at_ms or 0
    if context.feature_level >= 4 and (last is None or last.ended_at_ms <= ended_at_ms):
        context.rows(EARLY_PURGES).put(EarlyPurge(run.space, ended_at_ms, cause))


def drop_events(context: Context) -> None:
    """Drop the space's events from before its last early purge's run ended. On a small node, they outweigh the runs."""
    if (last := context.rows(EARLY_PURGES).get(context.space)) is not None:
        events.drop_older(context.store, context.space, last.ended_at_ms, EVENTS_SPARED)


def planned_ms(view: View) -> int:
    """Return the retention period of ended runs in the request's space."""
    return spaces.effective_retention_ms(view, RETENTION_MS)


def achieved(view: View) -> tuple[int, str | None]:
    """Return for how many milliseconds the request's space has kept all its ended runs, and what shortened that."""
    last = view.rows(EARLY_PURGES).get(view.space)
    if last is None or view.read_now_ms - last.ended_at_ms >= planned_ms(view):
        return planned_ms(view), None
    return view.read_now_ms - last.ended_at_ms, last.cause


def persists(view: View, cause: str) -> bool:
    """Return whether the request's space can expect further early purges for this cause."""
    space = view.rows(spaces.SPACES)[view.space]
    short = ceiling(view) is not None if cause == "low_memory" else space.nearly_full
    return short and space.settings.purges_automatically


def shortened_by_memory(view: View) -> int | None:
    """Return the achieved retention of the request's space if the memory ceiling shortens it, otherwise None."""
    kept_ms, cause = achieved(view)
    return kept_ms if cause == "low_memory" and persists(view, cause) else None


cleanup_hooks.register_space("early-purges", cleanup_hooks.delete_step(EARLY_PURGES, IN_SPACE))
