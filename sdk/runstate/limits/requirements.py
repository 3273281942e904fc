"""The `slots=`, `limit=` and `budget=` arguments of `queue`: the resources that each job requires.

The cluster acquires them atomically when it admits the job. Slots are released when the attempt ends, quota units are
not refunded, and the budget is charged the job's cost.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

from runstate._core.identity.keys import check_name
from runstate._core.resources.lookup import get_by_name
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.values import money
from runstate.config.units import Amount, check_count, to_minor
from runstate.errors import ConfigError

Resource = str | Mapping[str, Any]


@dataclass(frozen=True)
class JobRequirements:
    """The validated resource requirements of a queue's jobs.

    Attributes:
        slots: The pool's name and the number of units.
        limit: The quota's name and the number of units.
        budget: The budget's name.
        reserve: The amount reserved while a job runs.
        cost: Computes the cost from a job's result.
    """

    slots: Mapping[str, Any] | None = None
    limit: Mapping[str, Any] | None = None
    budget: str | None = None
    reserve: Amount = 0
    cost: Callable[[Any], Amount] | None = None

    @classmethod
    def from_arguments(
        cls, slots: Resource | None, limit: Resource | None, budget: Mapping[str, Any] | None
    ) -> JobRequirements:
        """Validate the arguments of `Runstate.queue`. Raises ConfigError."""
        pool, quota = _units(slots, "slots"), _units(limit, "limit")
        if budget is None:
            return cls(pool, quota)
        spent = _fields(budget, "budget", ("name", "reserve", "cost"))
        name, reserve, cost = check_name(spent.get("name"), "budget"), spent.get("reserve"), spent.get("cost")
        if reserve is None or money.parse(reserve, "reserve") == 0:
            raise ConfigError('budget: "reserve" must be more than 0; set it to the expected cost of one job')
        if cost is not None and not callable(cost):
            raise ConfigError(f'budget: "cost" must be a function that takes the result, not {cost!r:.80}')
        return cls(pool, quota, name, reserve, cost)

    def reserve_minor(self, scale: int) -> int:
        """Return the reserve rounded half up, as queues have it stored. Any other value would conflict."""
        return int(to_minor(Decimal(self.reserve) if isinstance(self.reserve, str) else self.reserve, scale, "reserve"))

    async def to_wire(self, space: Space) -> dict[str, Any] | None:
        """Return the `requirements` request field, or None. Raises NotFoundError if the budget does not exist."""
        budgets = None
        if self.budget is not None:
            scale = (await get_by_name(space, "budgets", self.budget))["scale"]
            budgets = [{"name": self.budget, "reserveMinor": str(self.reserve_minor(scale))}]
            exact = money.parse(self.reserve, "reserve")
            if exact % money.minor_unit(scale):
                budgets[0]["reserve"] = money.text(exact)
        pools, quotas = self.slots and [self.slots], self.limit and [self.limit]
        return drop_none(pools=pools, quotas=quotas, budgets=budgets) or None


def _units(resource: Resource | None, what: str) -> dict[str, Any] | None:
    if resource is None:
        return None
    if not isinstance(resource, (str, Mapping)):
        raise ConfigError(f"{what}: must be the name of a resource declared with `setup`, not {resource!r:.80}")
    fields = {"name": resource} if isinstance(resource, str) else _fields(resource, what, ("name", "units"))
    units = 1 if fields.get("units") is None else fields["units"]
    return {"name": check_name(fields.get("name"), what), "units": check_count(units, f"{what}: units")}


def _fields(value: Any, what: str, names: tuple[str, ...]) -> Mapping[str, Any]:
    if not isinstance(value, Mapping) or not set(value) <= set(names):
        raise ConfigError(f"{what}: must be a dict with only the keys {', '.join(names)}, not {value!r:.80}")
    return value
