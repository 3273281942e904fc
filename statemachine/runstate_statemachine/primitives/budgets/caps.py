"""The keys of a split budget that are at their cap.

A key is at its cap once it has spent its limit, or was refused because its spending left too little. That lasts until
its limit is raised or the period ends. Neither rewrites the keys: a mark names its period, and `keys.CAPPED` sorts the
marks by the highest limit for which they hold.
"""

from msgspec import UNSET
from msgspec.structs import replace

from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.budgets import amounts, keys
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.budgets.keys import CAPPED, KEYS, Cap, KeyTotal
from runstate_statemachine.primitives.budgets.state import Budget


def marked(view: View, budget: Budget, total: KeyTotal, *, refused: bool = False) -> KeyTotal:
    """Return a key's record with the mark that its spending and its limit call for."""
    limit_minor = _limit_minor(budget, total)
    spent_all = amounts.join(total.spent_minor) >= max(amounts.join(limit_minor), 1)
    if (total.cap is UNSET and not spent_all and not refused) or view.feature_level < 4:
        return total
    refused = refused or was_refused(view, budget, total)
    cap = Cap(budgets.boundaries_now(view, budget).start_ms, limit_minor if refused else None)
    return replace(total, cap=cap if refused or spent_all else UNSET)


def was_refused(view: View, budget: Budget, total: KeyTotal) -> bool:
    """Return whether the key was refused in this period, and its limit has not been raised since."""
    cap = _current(view, budget, total)
    return cap is not None and cap.refused_minor is not None and cap.refused_minor >= _limit_minor(budget, total)


def is_at_cap(view: View, budget: Budget, total: KeyTotal) -> bool:
    """Return whether `count` includes the key."""
    return _current(view, budget, total) is not None and keys.capped_up_to(total) >= budget.terms.limit_minor


def count(view: View, budget: Budget) -> int:
    """Return the number of a budget's keys that are at their cap, without reading them."""
    return view.rows(KEYS).count(CAPPED, group(view, budget), (budget.terms.limit_minor, ""))


def group(view: View, budget: Budget) -> tuple[str, int]:
    """Return the group of `keys.CAPPED` that has the marks of the current period."""
    return budget.id, budgets.boundaries_now(view, budget).start_ms


def _current(view: View, budget: Budget, total: KeyTotal) -> Cap | None:
    if total.cap is UNSET or total.cap.period_start_ms != budgets.boundaries_now(view, budget).start_ms:
        return None
    return total.cap


def _limit_minor(budget: Budget, total: KeyTotal) -> int:
    return budget.terms.limit_minor if total.limit_minor is None else total.limit_minor
