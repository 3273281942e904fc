"""What a task takes before it begins, as callers write it: the keys are those of the HTTP API."""

from __future__ import annotations

from typing import TypedDict


class UnitsRequirement(TypedDict):
    """Units of a pool or a quota, by its name."""

    name: str
    units: int


class _Named(TypedDict):
    name: str


class BudgetRequirement(_Named, total=False):
    """Money of a budget, by its `name`, with one of two amounts.

    reserve: exact major units, such as "0.004"; needs feature level 2. reserveMinor: "250" for 2.50 at scale 2.
    """

    reserve: str
    reserveMinor: str


class TaskRequirements(TypedDict, total=False):
    """All of it is taken together with the task when somebody admits it, or the task waits.

    pools: up to 4, whose slots are held for as long as the delivery. quotas: up to 4, whose units are spent then.
    budgets: up to 2, from which money is reserved then.
    """

    pools: list[UnitsRequirement]
    quotas: list[UnitsRequirement]
    budgets: list[BudgetRequirement]
