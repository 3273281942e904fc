"""Hourly samples of each space's storage over the last day, from which queries compute its growth.

A day covers the daily cycle of a service's traffic. An idle space takes no samples, so it causes no log entries.
"""

from typing import TypeAlias

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Ordered, Table
from runstate_statemachine.tenancy import spaces

INTERVAL_MS = 3_600_000
WINDOW_MS = 25 * INTERVAL_MS

Sample: TypeAlias = tuple[int, int, int]  # wall time, records, bytes


class History(Record, frozen=True):
    """A space's samples, oldest first. It is not charged to the space."""

    space: str
    samples: tuple[Sample, ...]


IN_SPACE: Ordered[History] = Ordered(group=lambda h: h.space, order=lambda h: h.space, fixed=True)

USAGE_HISTORIES = Table("usage_histories", History, key=lambda h: h.space, watchable=False, indexes=(IN_SPACE,))


def sample(context: Context) -> None:
    """Record the space's usage, unless the last sample is recent. Called once per entry and space."""
    history, now_ms = context.rows(USAGE_HISTORIES).get(context.space), context.wall_now_ms
    if (history is None or history.samples[-1][0] + INTERVAL_MS <= now_ms) and context.feature_level >= 3:
        taken = now_ms, *spaces.usage_of(context, context.space)
        context.rows(USAGE_HISTORIES).put(History(context.space, (*recent(context), taken)))


def recent(view: View) -> list[Sample]:
    """Return the samples of the request's space from the last day, oldest first."""
    history = view.rows(USAGE_HISTORIES).get(view.space)
    return [] if history is None else [one for one in history.samples if one[0] + WINDOW_MS > view.read_now_ms]


cleanup_hooks.register_space("usage-histories", cleanup_hooks.delete_step(USAGE_HISTORIES, IN_SPACE))
