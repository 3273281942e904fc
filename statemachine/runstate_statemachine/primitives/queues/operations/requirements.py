"""Task requirements in the API: convert between the resource names that clients use and the IDs that are stored."""

from typing import Annotated, TypeAlias

from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.budgets import amounts
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.pools import state as pool_state
from runstate_statemachine.primitives.queues.resources import ResourceRequirements, without_deleted
from runstate_statemachine.primitives.quotas import state as quota_state
from runstate_statemachine.schema.errors import NOT_FOUND, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import COUNT_MAX, Exact, Minor, Name, Request, Response, minor

Units: TypeAlias = Annotated[int, Meta(ge=1, le=COUNT_MAX)]

LATER_FIELDS = {"requirements.budgets.reserve": 2}  # applies to every operation that takes requirements


class NeededUnits(Request, frozen=True):
    """Units that a task requires. Pool units are held during the delivery. Quota units are consumed at admission."""

    name: Name
    units: Units = 1


class NeededMoney(Request, frozen=True):
    """An amount to reserve from a budget at admission.

    `reserveMinor` is in minor units. `reserve` is the exact amount in major units. If both are given, `reserveMinor`
    must be `reserve` rounded up or down. A declaration that gives only that `reserveMinor` then counts as equal.
    """

    name: Name
    reserve_minor: Minor | UnsetType = UNSET
    reserve: Exact | UnsetType = UNSET

    def __post_init__(self) -> None:
        amounts.require_either("reserveMinor", self.reserve_minor, self.reserve)


class Requirements(Request, frozen=True):
    """Resources that must all be available at the same time for a task to be admitted."""

    pools: Annotated[tuple[NeededUnits, ...], Meta(max_length=4)] = ()
    quotas: Annotated[tuple[NeededUnits, ...], Meta(max_length=4)] = ()
    budgets: Annotated[tuple[NeededMoney, ...], Meta(max_length=2)] = ()


def resolve(view: View, requirements: Requirements) -> ResourceRequirements:
    """Resolve resource names to IDs. Raises NOT_FOUND, or VALIDATION_FAILED for requirements that cannot be met."""
    pools: dict[str, int] = {}
    quotas: dict[str, int] = {}
    money: dict[str, int] = {}
    exact: dict[str, int] = {}
    for needed in requirements.pools:
        pool = pool_state.find_by_name(view, needed.name)
        if pool is None:
            raise _not_found_error("pools", "pool", needed.name)
        if needed.units > pool.units:
            raise _too_large_error("pools", needed, pool.units, "in total")
        _reject_duplicate("pools", needed.name, pool.id, pools)
        pools[pool.id] = needed.units
    for needed in requirements.quotas:
        quota = quota_state.find_by_name(view, needed.name)
        if quota is None:
            raise _not_found_error("quotas", "quota", needed.name)
        if needed.units > quota.rate.limit:
            raise _too_large_error("quotas", needed, quota.rate.limit, "per window")
        _reject_duplicate("quotas", needed.name, quota.id, quotas)
        quotas[quota.id] = needed.units
    for reserved in requirements.budgets:
        budget = budgets.find_by_name(view, reserved.name)
        if budget is None:
            raise _not_found_error("budgets", "budget", reserved.name)
        _reject_duplicate("budgets", reserved.name, budget.id, money)
        money[budget.id], exact[budget.id] = _amounts(reserved, budget.scale)
    pairs = tuple(divmod(exact[id_], amounts.MINOR_UNIT) for id_ in sorted(exact))
    return ResourceRequirements(
        tuple(sorted(pools.items())),
        tuple(sorted(quotas.items())),
        tuple(sorted(money.items())),
        pairs if any(fraction for _, fraction in pairs) else UNSET,
    )


def _amounts(needed: NeededMoney, scale: int) -> tuple[int, int]:
    """Return the amount to reserve, in minor units and exact."""
    field = "requirements.budgets.reserve"
    rounded = None if needed.reserve_minor is UNSET else minor(f"{field}Minor", needed.reserve_minor)
    if needed.reserve is UNSET:
        assert rounded is not None
        return rounded, amounts.join(rounded)
    amount = amounts.parse(field, needed.reserve, scale)
    if rounded is None:
        return amounts.round_up(amount), amount
    if not amounts.round_down(amount) <= rounded <= amounts.round_up(amount):
        raise ApiError(VALIDATION_FAILED, f"{field}Minor: {rounded} does not match reserve {needed.reserve}; omit one")
    return rounded, amount


def _not_found_error(field: str, kind: str, name: str) -> ApiError:
    return ApiError(NOT_FOUND, f"requirements.{field}: {kind} {name!r} not found in this space; create it first")


def _too_large_error(field: str, needed: NeededUnits, most: int, what: str) -> ApiError:
    text = f"requirements.{field}: {needed.units} units of {needed.name!r} requested, but it has only {most} {what}"
    return ApiError(VALIDATION_FAILED, text)


def _reject_duplicate(field: str, name: str, id_: str, named: dict[str, int]) -> None:
    if id_ in named:
        raise ApiError(VALIDATION_FAILED, f"requirements.{field}: {name!r} is listed more than once")


class UnitsNeeded(Response, frozen=True):
    """Units of a pool or quota that a task requires."""

    name: str
    units: int


class MoneyNeeded(Response, frozen=True):
    """An amount that a task reserves from a budget.

    `reserve` is the exact amount in major units. It is present if `reserveMinor` is rounded.
    """

    name: str
    reserve_minor: str
    reserve: str | UnsetType = UNSET


class RequirementsView(Response, frozen=True):
    """The pool units, quota units and budget reservations that a task requires."""

    pools: list[UnitsNeeded]
    quotas: list[UnitsNeeded]
    budgets: list[MoneyNeeded]


def requirements_view(view: View, requirements: ResourceRequirements) -> RequirementsView:
    """Return the API representation of stored requirements. It omits deleted resources."""
    requirements = without_deleted(view, requirements)
    return RequirementsView(
        pools=[UnitsNeeded(view.rows(pool_state.POOLS)[id_].name, units) for id_, units in requirements.pools],
        quotas=[UnitsNeeded(view.rows(quota_state.QUOTAS)[id_].name, units) for id_, units in requirements.quotas],
        budgets=[_money(view, id_, dict(requirements.budgets)[id_], amount) for id_, amount in requirements.money()],
    )


def _money(view: View, account_id: str, minor: int, amount: int) -> MoneyNeeded:
    budget = view.rows(budgets.BUDGETS)[budgets.split_id(account_id)[0]]
    exact = UNSET if amount == amounts.join(minor) else amounts.text(amount, budget.scale)
    return MoneyNeeded(budget.name, str(minor), exact)
