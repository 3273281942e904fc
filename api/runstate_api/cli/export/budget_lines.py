"""Convert the periods and the spending of budgets, and the keys of split ones, to export lines."""

from collections.abc import Collection, Iterator
from itertools import chain, islice

from runstate_api.cli.export.export_file import Line
from runstate_api.cli.export.line_fields import without_none
from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.budgets import accounts, amounts, keys, spending, spending_periods
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.budgets.spending import BY_MODEL, BY_TAG, NOTHING, Spending, Totals
from runstate_statemachine.primitives.budgets.spending_restore import ROWS_MAX
from runstate_statemachine.primitives.budgets.state import Budget


def has_periods(view: View, budget: Budget) -> bool:
    """Return whether `spending_lines` carries the budget's spending, because it has a period to bill."""
    resets = budget.terms.reset_every != budgets.NEVER
    return view.feature_level >= 4 and (resets or spending_periods.previous(view, budget) is not None)


def spending_lines(view: View, budget: Budget) -> Iterator[Line]:
    """Yield the requests that restore the budget's current and previous periods, with their totals by model and tag."""
    current, previous = spending_periods.current(view, budget), spending_periods.previous(view, budget)
    line = without_none(type="spending", name=budget.name, end=current.end)
    for name, period in (("current", current), ("previous", previous)):
        if period is not None:
            line[name] = without_none(start=period.start, spent=amounts.text(period.spent, budget.scale))
    records = chain(
        view.rows(BY_MODEL).ordered(spending.MODELS, budget.id),
        view.rows(BY_TAG).ordered(spending.IN_BUDGET, budget.id),
    )
    rows = (_row(view, budget, record) for record in records)
    yield line | {"rows": list(islice(rows, ROWS_MAX))}
    while more := list(islice(rows, ROWS_MAX)):
        yield line | {"rows": more}


def _row(view: View, budget: Budget, record: Spending) -> Line:
    others = record.model in (spending.OTHER_MODELS, spending.IDLE_VALUES)
    row = without_none(tag=record.path or None, name=None if others else record.model or None, others=others or None)
    shares = spending.shares_of(view, budget, record)._asdict()
    return row | {name: _totals(totals, budget.scale) for name, totals in shares.items() if totals != NOTHING}


def _totals(totals: Totals, scale: int) -> Line:
    return without_none(
        amount=amounts.signed_text(totals.amount, scale),
        calls=totals.calls or None,
        inputTokens=totals.input_tokens or None,
        outputTokens=totals.output_tokens or None,
        estimated=amounts.signed_text(totals.estimated, scale) if totals.estimated else None,
        priceLists=totals.price_lists or None,
    )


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
