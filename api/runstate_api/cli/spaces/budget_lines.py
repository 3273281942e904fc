"""Convert the keys of split budgets to export lines."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from runstate_api.cli.spaces.export_file import Line
from runstate_api.cli.spaces.line_fields import without_none
from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.budgets import accounts, amounts, keys
from runstate_statemachine.primitives.budgets import state as budgets


def budget_key_lines(view: View, runs: Collection[str]) -> Iterator[Line]:
    """Yield the keys that have spent or have their own limit. Of a budget per run, only those of these active runs."""
    for budget in view.rows(budgets.BUDGETS).ordered(budgets.IN_SPACE, view.space):
        for total in view.rows(keys.KEYS).ordered(keys.IN_BUDGET, budget.id):
            spent = budgets.spent(view, accounts.of_key(view, budget, total.key))
            values = without_none(
                spent=amounts.text(spent, budget.scale) if spent else None,
                limitMinor=None if total.limit_minor is None else str(total.limit_minor),
            )
            if values and (total.key in runs or not total.of_run):
                key = {"scopeId" if total.of_run else "key": total.key}
                yield {"type": "budgetKey", "name": budget.name, **key, **values}
