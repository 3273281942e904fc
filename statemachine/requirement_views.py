"""What a task needs, as callers are told it: by names, as they say it themselves. See `requirements`."""

from __future__ import annotations

from msgspec import UNSET, UnsetType

from statemachine import allowances, amounts, budgets, pools
from statemachine.context import View
from statemachine.needs import Needs
from statemachine.types import Answer


class UnitsNeeded(Answer, frozen=True):
    name: str
    units: int


class MoneyNeeded(Answer, frozen=True):
    """reserve: the exact amount in major units, present if `reserveMinor` is rounded."""

    name: str
    reserve_minor: str
    reserve: str | UnsetType = UNSET


class RequirementsView(Answer, frozen=True):
    """pools, quotas: units. budgets: minor units that are reserved."""

    pools: list[UnitsNeeded]
    quotas: list[UnitsNeeded]
    budgets: list[MoneyNeeded]


def told(view: View, needs: Needs) -> RequirementsView:
    """The needs by the names of what is needed."""
    return RequirementsView(
        pools=[UnitsNeeded(view.rows(pools.POOLS)[id_].name, units) for id_, units in needs.pools],
        quotas=[UnitsNeeded(view.rows(allowances.ALLOWANCES)[id_].name, units) for id_, units in needs.quotas],
        budgets=[_money(view, id_, dict(needs.budgets)[id_], amount) for id_, amount in needs.money()],
    )


def _money(view: View, budget_id: str, minor: int, amount: int) -> MoneyNeeded:
    budget = view.rows(budgets.BUDGETS)[budget_id]
    exact = UNSET if amount == amounts.join(minor) else amounts.text(amount, budget.scale)
    return MoneyNeeded(budget.name, str(minor), exact)
