"""When a budget's current and previous periods start and end.

A period without spending ends without a write, so the stored boundaries may be those of an earlier period. The later
ones follow from the calendar. A change of `reset_every` moves the end of the current period, but never its start.
"""

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.primitives.budgets import amounts
from runstate_statemachine.schema import periods
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Table

NEVER = "NEVER"  # `reset_every` of a budget that never resets
UNKNOWN_MS = 0  # the start of a period that its export did not know


class Boundaries(Record, frozen=True):
    """One period of a budget, and the one before it. All times are wall time.

    Attributes:
        start_ms: The start of the period, which is also the end of the previous one. It identifies the period.
        end_ms: None if the budget never resets.
        previous_start_ms: None in the budget's first period.
        previous_spent_minor: What `budget.reset` reported for the previous period, or 0 if nothing was spent in it.
    """

    start_ms: int
    end_ms: int | None
    previous_start_ms: int | None = None
    previous_spent_minor: amounts.Stored = 0


class Upgrade(Record, frozen=True):
    """The wall time at which the cluster was raised to feature level 4. A cluster that began there has none."""

    at_ms: int


def end_after(reset_every: str, wall_ms: int) -> int | None:
    """Return the end of the period that contains a time, or None if it never ends."""
    return None if reset_every == NEVER else periods.next_start(reset_every, wall_ms)


def advance(known: Boundaries, reset_every: str, wall_ms: int) -> Boundaries:
    """Return the boundaries at a time, if nothing has been spent since the start of `known`."""
    if known.end_ms is None or wall_ms < known.end_ms:
        return known
    start_ms = periods.start(reset_every, wall_ms)
    previous_ms = known.start_ms if start_ms == known.end_ms else periods.start(reset_every, start_ms - 1)
    return Boundaries(start_ms, end_after(reset_every, wall_ms), previous_ms)


def precedes_level_4(view: View, wall_ms: int) -> bool:
    """Return whether the cluster was below feature level 4 at a time, and so kept no boundaries."""
    upgrade = view.rows(UPGRADES).get("budgets")
    return view.feature_level < 4 or (upgrade is not None and wall_ms <= upgrade.at_ms)


def _note_upgrade(context: Context) -> None:
    context.rows(UPGRADES).put(Upgrade(context.wall_now_ms))


UPGRADES: Table[Upgrade] = Table("budget_upgrades", Upgrade, key=lambda _: "budgets")

cleanup_hooks.register_level("budgets", 4, _note_upgrade)
