"""What a hold does with each of its resources: check it, take it and settle it."""

from dataclasses import dataclass
from typing import Any

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.leasing import wait_queue
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.primitives.budgets import accounts, amounts, reservations, spending
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.budgets.state import Budget
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.pools.state import Pool
from runstate_statemachine.primitives.quotas import algorithms
from runstate_statemachine.primitives.quotas import state as quotas
from runstate_statemachine.primitives.quotas.algorithms import Rate
from runstate_statemachine.primitives.quotas.state import RETRY_AFTER_MS_MAX, Quota
from runstate_statemachine.schema.errors import CAPACITY_UNAVAILABLE, INSUFFICIENT_BUDGET, ApiError
from runstate_statemachine.schema.types import Record, time_text

QUOTA, POOL, BUDGET = quotas.WAIT_QUEUE_KIND, pools.WAIT_QUEUE_KIND, budgets.WAIT_QUEUE_KIND
API_KINDS = {QUOTA: "allowance", POOL: "permit", BUDGET: "budget"}
NOUNS = {QUOTA: "quota", POOL: "pool", BUDGET: "budget"}


class Need(Record, frozen=True):
    """One resource of a hold.

    Attributes:
        kind: QUOTA, POOL or BUDGET, which is also the kind of its wait queue.
        resource_id: The named quota, pool or budget, even if `key` is set.
        units: For a budget, the amount in minor units, rounded up.
        place: The sequence number of the hold's waiter for this resource.
        scale: The scale of a budget.
        taken_id: Once taken, the ID of the quota or its key, of the grant, or of the reservation.
        rate: The settings of the quota when it was taken.
        position: For a budget's key, which is waited for first, its position among the budgets of the request.
        task_id: For one budget of a model call, the task whose cost includes the charge.
    """

    kind: str
    resource_id: str
    name: str
    key: str | None
    units: int
    place: int
    scale: int = 0
    amount_minor: amounts.Stored = 0
    taken_id: str = ""
    rate: Rate | None = None
    position: int | UnsetType = UNSET
    task_id: str | UnsetType = UNSET

    @property
    def amount(self) -> int:
        """The units of a quota or pool, or the exact amount of money."""
        return amounts.join(self.amount_minor) if self.kind == BUDGET else self.units


@dataclass(frozen=True, slots=True)
class Shortage:
    """Why a need cannot be taken now. `queue_id` is the wait queue in which to wait for it."""

    need: Need
    queue_id: str
    error: ApiError


def require_possible(view: View, need: Need, scope_id: str | None) -> None:
    """Raise an error if waiting cannot help: the resource is deleted or too small, or the money is spent.

    `scope_id` is the run for which a key's refusal is recorded, if it is.
    """
    if need.kind == QUOTA:
        quotas.require_units(quotas.find(view, need.resource_id), need.units)
    elif need.kind == POOL:
        pools.require_within_total(pools.find(view, need.resource_id), need.units)
    else:
        budget = _account(view, need)
        if reservations.is_exhausted(view, budget, need.amount):
            raise reservations.shortage(view, budget, need.amount, scope_id) or ApiError(INSUFFICIENT_BUDGET)


def shortage(context: Context, need: Need) -> Shortage | None:
    """Return why the need cannot be taken now, or None. Only waiters with a lower sequence number are ahead of it."""
    resource = _locate(context, need)
    first = wait_queue.head(context, need.kind, resource.id, unsignalled=True)
    if isinstance(resource, Quota):
        cause = _quota_shortage(context, resource, need.units)
    elif isinstance(resource, Pool):
        cause = _pool_shortage(context, resource, need.units)
    else:
        cause = _budget_shortage(context, resource, need.amount)
    if not cause and (first is None or first.place >= need.place):
        return None
    error = _unavailable_error(context, need, resource, cause or "has other clients waiting")
    return Shortage(need, resource.id, error)


def _unavailable_error(view: View, need: Need, resource: Quota | Pool | Budget, cause: str) -> ApiError:
    retry_after_ms = None
    details: dict[str, Any] = {"kind": API_KINDS[need.kind], "name": need.name}
    if isinstance(resource, Quota):
        wait_ms = quotas.available_at(view, resource, need.units) - view.wall_now_ms
        retry_after_ms = min(wait_ms, RETRY_AFTER_MS_MAX)
        cooling = resource.cooldown_until_ms > view.wall_now_ms
        details["cooldownUntil"] = time_text(resource.cooldown_until_ms) if cooling else None
    name = resource.name
    if isinstance(resource, Budget):
        name, details = resource.full_name, details | resource.subject
    text = f"{NOUNS[need.kind]} {name!r} {cause}"
    return ApiError(CAPACITY_UNAVAILABLE, text, retry_after_ms=retry_after_ms, **details)


def _quota_shortage(view: View, quota: Quota, units: int) -> str:
    if quota.cooldown_until_ms > view.wall_now_ms:
        return f"is in cooldown until {time_text(quota.cooldown_until_ms)}"
    left = algorithms.left(quota.rate, quota.meter, view.wall_now_ms)
    return f"has {left} of {quota.rate.limit} units left, {units} needed" if left < units else ""


def _pool_shortage(view: View, pool: Pool, units: int) -> str:
    free = max(0, pools.spare_units(view, pool))
    return f"has {free} of {pool.units} units free, {units} needed" if free < units else ""


def _budget_shortage(view: View, budget: Budget, amount: int) -> str:
    free = reservations.available(view, budget)
    if amount <= free:
        return ""
    left, reserved, needed = (amounts.text(x, budget.scale) for x in (free, reservations.held(view, budget), amount))
    return f"has {left} {budget.currency} available and {reserved} reserved, {needed} needed"


def _locate(context: Context, need: Need) -> Quota | Pool | Budget:
    if need.kind == QUOTA:
        return quotas.for_key(context, quotas.find(context, need.resource_id), need.key)
    if need.kind == POOL:
        return pools.for_key(context, pools.find(context, need.resource_id), need.key)
    return _account(context, need)


def _account(view: View, need: Need) -> Budget:
    return accounts.of_key(view, budgets.find(view, need.resource_id), need.key)


def take(context: Context, need: Need, scope_id: str, lease: Lease, *, charge: bool, model: str | UnsetType) -> Need:
    """Take a need for which `shortage` returned None. With `charge`, an expiry charges the money."""
    resource = _locate(context, need)
    if isinstance(resource, Quota):
        quotas.take_refundable(context, resource, need.units, scope_id, lease.holder)
        return replace(need, taken_id=resource.id, rate=resource.rate)
    if isinstance(resource, Pool):
        seconds = (lease.deadline_ms - context.lease_now_ms) // 1000
        grant = pools.begin(context, resource, need.units, scope_id, lease.holder, lease.session, seconds)
        return replace(need, taken_id=grant.id)
    reservation = reservations.reserve(
        context,
        resource,
        scope_id,
        lease.holder,
        need.amount,
        charge_on_expiry=charge,
        model=model,
        task_id=need.task_id,
    )
    return replace(need, taken_id=reservation.id)


def queue_of_taken(view: View, need: Need) -> str:
    """Return the wait queue of the resource or key from which a need was taken."""
    if need.kind == QUOTA:
        return need.taken_id
    if need.kind == BUDGET:
        return budgets.join_id(need.resource_id, need.key)
    grant = view.rows(pools.GRANTS).get(need.taken_id)
    return need.resource_id if grant is None else grant.pool_id


def settle_quota(context: Context, need: Need, units: int, cooldown_ms: int, scope_id: str, lease: Lease) -> None:
    """Correct the units taken, after starting the cooldown if `cooldown_ms` is not 0. A deleted quota is skipped."""
    named = context.rows(quotas.QUOTAS).get(need.resource_id)
    if named is None or (units == need.units and not cooldown_ms):
        return
    quota = quotas.for_key(context, named, need.key)
    if cooldown_ms:
        quota = quotas.cool_down(context, quota, context.wall_now_ms + cooldown_ms, {"holder": lease.holder})
    # A new key, or a meter converted to another mode or window, may never have counted this take.
    assert need.rate is not None, need
    counted = quota.id == need.taken_id and replace(need.rate, limit=quota.rate.limit) == quota.rate
    if units > need.units or (units < need.units and counted):
        quotas.correct(context, quota, need.units, units, lease.since_ms, scope_id, lease.holder)


def settle_budget(context: Context, need: Need, amount: int, report: spending.Report) -> None:
    """Charge an amount in full and free the rest. A deleted budget is skipped.

    Raises NOT_FOUND if the reservation has been purged.
    """
    budget = context.rows(budgets.BUDGETS).get(need.resource_id)
    if budget is None:
        return
    reservation = reservations.find(context, budget, need.taken_id)
    if reservation.accepts_final:  # else a client has settled the reservation directly
        reservations.charge(context, reservation, amount, final=True, report=report)


def expire(context: Context, need: Need, *, used: bool) -> None:
    """End the grant or reservation of an expired hold. Money can only be charged if the client may have `used` it."""
    if need.kind == POOL:
        pools.release(context, need.taken_id)
    elif need.kind == BUDGET:
        reservation = context.rows(reservations.RESERVATIONS).get(need.taken_id)
        if reservation is not None and reservation.state == reservations.ACTIVE:
            (reservations.expire if used else reservations.release)(context, reservation)
