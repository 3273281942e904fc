"""Which period a spending report covers, and whether the cluster has kept it. Only queries and exports use this."""

from dataclasses import dataclass

from runstate_statemachine.core import settings_history
from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.budgets import amounts, boundaries
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.budgets.state import Budget
from runstate_statemachine.schema.errors import CONFLICT, UNAVAILABLE, ApiError
from runstate_statemachine.schema.types import time_text

RESET_RETRY_MS = 200


@dataclass(frozen=True, slots=True)
class Period:
    """A period of a budget. `start` is None if it is unknown, and `end` if the budget never resets."""

    start: str | None
    end: str | None
    spent: int


def current(view: View, budget: Budget) -> Period:
    """Return the budget's current period."""
    found = budgets.boundaries_now(view, budget)
    end = None if found.end_ms is None else time_text(found.end_ms)
    return Period(_start(view, budget, found.start_ms), end, budgets.spent(view, budget))


def previous(view: View, budget: Budget) -> Period | None:
    """Return the period before the current one, or None if there is none, or it was not kept."""
    found = budgets.boundaries_now(view, budget)
    if found.previous_start_ms is None or _not_kept(view, budget):
        return None
    spent = amounts.join(found.previous_spent_minor)
    return Period(_start(view, budget, found.previous_start_ms), time_text(found.start_ms), spent)


def require_kept(view: View, budget: Budget) -> None:
    """Raise an error if the budget has a previous period that `previous` cannot return, or not yet."""
    if budget.resets_at_ms is not None and view.wall_now_ms < budget.resets_at_ms <= view.read_now_ms:
        text = f"the period of budget {budget.name!r} is ending, and can still be charged; retry the request"
        raise ApiError(UNAVAILABLE, text, retry_after_ms=RESET_RETRY_MS)
    if _not_kept(view, budget):
        raise ApiError(
            CONFLICT,
            f"the previous period of budget {budget.name!r} was not kept, because it ended before the cluster was "
            f"upgraded; only its total remains, in the event budget.reset. {_remedy(view, budget)}",
            name=budget.name,
        )


def describe_missing(view: View, budget: Budget) -> str:
    """Explain why a budget has no previous period."""
    start = current(view, budget).start
    since = "" if start is None else f" before {start}"
    return f"budget {budget.name!r} has no record of a period{since}. {_remedy(view, budget)}"


def _remedy(view: View, budget: Budget) -> str:
    if (end := current(view, budget).end) is None:
        return "It never resets, so ask for the current period"
    return f"The current period becomes the previous one at {end}"


def _not_kept(view: View, budget: Budget) -> bool:
    found = budgets.boundaries_now(view, budget)
    if found.previous_start_ms is None or budget.imported:
        return False
    return boundaries.precedes_level_4(view, found.start_ms)


def _start(view: View, budget: Budget, start_ms: int) -> str | None:
    """Format the start of a period, unless an unrecorded change of `reset_every` may have moved it."""
    unrecorded = not budget.imported and boundaries.precedes_level_4(view, start_ms)
    earlier = settings_history.earlier_values(view, budget.id, "terms") if unrecorded else []
    changed = any(one["resetEvery"] != budget.terms.reset_every for one in earlier)
    return None if changed or start_ms == boundaries.UNKNOWN_MS else time_text(start_ms)
