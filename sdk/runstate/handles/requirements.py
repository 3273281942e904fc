"""Types for the resource requirements of a task. Their keys are the field names of the HTTP API."""

from __future__ import annotations

from typing import TypedDict


class UnitsRequirement(TypedDict):
    """A requirement for slots of a pool or units of a quota.

    Attributes:
        name: The name of the pool or quota.
        units: The number of slots or units.
    """

    name: str
    units: int


class _Named(TypedDict):
    name: str


class BudgetRequirement(_Named, total=False):
    """A requirement for a budget reservation. Set either `reserve` or `reserveMinor`.

    Attributes:
        name: The budget's name.
        reserve: The exact amount in major units, such as `"0.004"`.
        reserveMinor: The amount in minor units, such as `"250"` for 2.50 at scale 2.
    """

    reserve: str
    reserveMinor: str


class TaskRequirements(TypedDict, total=False):
    """The resources that admission acquires atomically with a task. The task waits until all are available.

    Attributes:
        pools: Up to 4 pools, whose slots are held for the duration of the delivery.
        quotas: Up to 4 quotas, whose units are consumed at admission.
        budgets: Up to 2 budgets, from which money is reserved at admission.
    """

    pools: list[UnitsRequirement]
    quotas: list[UnitsRequirement]
    budgets: list[BudgetRequirement]
