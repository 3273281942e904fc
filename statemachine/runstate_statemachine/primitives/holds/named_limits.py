"""List the quotas, pools and budgets under one name, so that a client can put all of them into its holds."""

from itertools import takewhile
from typing import Any

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import query
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.quotas import state as quotas
from runstate_statemachine.schema.types import Name, Request, Response
from runstate_statemachine.store.tables import Ordered, Table, Unique


class ListLimitNames(Request, frozen=True):
    name: Name


class LimitNames(Response, frozen=True):
    """The names of quotas, pools and budgets, each in ascending order."""

    allowances: list[str]
    permits: list[str]
    budgets: list[str]


@query("limits.list-names", "GET /limits")
def list_names(view: View, request: ListLimitNames) -> LimitNames:
    """List the quotas, pools and budgets that have this name, or that start with it and a colon."""

    def names(table: Table[Any], unique: Unique[Any], by_name: Ordered[Any]) -> list[str]:
        rows = view.rows(table)
        prefix = f"{request.name}:"
        exact = [] if rows.find(unique, (view.space, request.name)) is None else [request.name]
        later = (limit.name for limit in rows.ordered(by_name, view.space, after=prefix))
        return [*exact, *takewhile(lambda name: name.startswith(prefix), later)]

    return LimitNames(
        allowances=names(quotas.QUOTAS, quotas.BY_NAME, quotas.IN_NAME_ORDER),
        permits=names(pools.POOLS, pools.BY_NAME, pools.IN_NAME_ORDER),
        budgets=names(budgets.BUDGETS, budgets.BY_NAME, budgets.IN_NAME_ORDER),
    )
