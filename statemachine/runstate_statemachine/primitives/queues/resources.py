"""Check and acquire the resources that a task requires: pool and quota units, budget money and a work limit slot.

Admission acquires all of them in one operation, or none. A resource that has waiters admits no task, and neither
does a quota in cooldown. `shortage` uses the same sums as acquisition. If it returns None, `take` succeeds in the same
operation.

A split budget is checked only if the requirements name the account of one of its keys (see `budget_keys`).
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TypeAlias

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.leasing import wait_queue
from runstate_statemachine.primitives.budgets import accounts, amounts, reservations
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.budgets.reservations import ACTIVE
from runstate_statemachine.primitives.budgets.state import Budget
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.quotas import algorithms
from runstate_statemachine.primitives.quotas import state as quotas
from runstate_statemachine.primitives.work_limits import state as work_limits
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Topic

RESERVED_AFTER_MS = 3_600_000  # wall time for which a budget reservation outlives a delivery that its worker ended


class ResourceRequirements(Record, frozen=True):
    """Resolved requirements of a task. Each tuple is sorted by ID and lists an ID once.

    Attributes:
        pools: (pool ID, units) pairs.
        quotas: (quota ID, units) pairs.
        budgets: (budget ID, minor units to reserve) pairs.
        exact: (minor units, fraction) for each entry of `budgets`, set if any amount has a fraction. `budgets` then
            holds the rounded amounts, which clients without exact amounts use to declare the same requirements.
    """

    pools: tuple[tuple[str, int], ...] = ()
    quotas: tuple[tuple[str, int], ...] = ()
    budgets: tuple[tuple[str, int], ...] = ()
    exact: tuple[tuple[int, int], ...] | UnsetType = UNSET

    def ids(self) -> tuple[str, ...]:
        """Return the IDs of all required pools, quotas and budgets."""
        return tuple([id_ for id_, _ in self.pools + self.quotas + self.budgets])

    def money(self) -> list[tuple[str, int]]:
        """Return each budget's id with the exact amount to reserve."""
        if self.exact is UNSET:
            return [(id_, amounts.join(minor)) for id_, minor in self.budgets]
        return [(id_, amounts.join(pair)) for (id_, _), pair in zip(self.budgets, self.exact, strict=True)]

    def with_account(self, account_id: str) -> ResourceRequirements:
        """Return these requirements with the account of a key in place of its budget. They must not be stored."""
        budget_id, _ = budgets.split_id(account_id)
        return replace(self, budgets=tuple([(account_id if id_ == budget_id else id_, n) for id_, n in self.budgets]))

    def refines(self, other: ResourceRequirements) -> bool:
        """Return whether `other` is the rounded form of these requirements."""
        return self.exact is not UNSET and other == ResourceRequirements(self.pools, self.quotas, self.budgets)


NO_REQUIREMENTS = ResourceRequirements()


def without_deleted(view: View, requirements: ResourceRequirements) -> ResourceRequirements:
    """Return a finished task's requirements without the resources that have been deleted since."""
    existing = view.rows(budgets.BUDGETS)
    money = [at for at, (id_, _) in enumerate(requirements.budgets) if budgets.split_id(id_)[0] in existing]
    exact = () if requirements.exact is UNSET else tuple(requirements.exact[at] for at in money)
    return ResourceRequirements(
        tuple(one for one in requirements.pools if one[0] in view.rows(pools.POOLS)),
        tuple(one for one in requirements.quotas if one[0] in view.rows(quotas.QUOTAS)),
        tuple(requirements.budgets[at] for at in money),
        exact if any(fraction for _, fraction in exact) else UNSET,
    )


@dataclass(frozen=True, slots=True)
class AcquiredResources:
    """IDs of the pool grants, quota consumptions and budget reservations acquired with a delivery."""

    grants: tuple[str, ...] = ()
    consumptions: tuple[str, ...] = ()
    reservations: tuple[str, ...] = ()


NOTHING_ACQUIRED = AcquiredResources()


@dataclass(frozen=True, slots=True)
class Shortage:
    """An unavailable resource that blocks a task.

    Attributes:
        kind: "permit" (pool), "allowance" (quota), "budget" or "work-limit".
        message: A clause for users, without a final period. Diagnostics embed it in sentences.
        topics: Notified when the resource may have become available.
        again_at_ms: Wall time at which it may become available without a notification. None if there is no such time,
            for example if the task needs more than the total capacity.
    """

    kind: str
    id: str
    name: str
    message: str
    topics: tuple[Topic, ...]
    again_at_ms: int | None = None


ShortageCache: TypeAlias = dict[tuple[str, int], Shortage | None]  # keyed by (resource ID, amount)
ShortageCheck: TypeAlias = Callable[[View, str, int], Shortage | None]


def shortage(
    view: View, requirements: ResourceRequirements, limit_id: str, known: ShortageCache | None = None
) -> Shortage | None:
    """Return the first shortage, or None. `limit_id` is the work limit in which a slot is needed, or ""."""
    if requirements is NO_REQUIREMENTS and not limit_id:
        return None
    return next(shortages(view, requirements, limit_id, known), None)


def shortages(
    view: View, requirements: ResourceRequirements, limit_id: str, known: ShortageCache | None = None
) -> Iterator[Shortage]:
    """Yield every shortage. `known` caches results, and is valid only while the state does not change."""
    known = {} if known is None else known
    for check, id_, amount in _checks(requirements, limit_id):
        if (id_, amount) not in known:
            known[id_, amount] = check(view, id_, amount)
        found = known[id_, amount]
        if found is not None:
            yield found


def _checks(requirements: ResourceRequirements, limit_id: str) -> Iterator[tuple[ShortageCheck, str, int]]:
    if limit_id:
        yield _check_work_limit, limit_id, 1
    for pool_id, units in requirements.pools:
        yield _check_pool, pool_id, units
    for quota_id, units in requirements.quotas:
        yield _check_quota, quota_id, units
    for budget_id, amount in requirements.money():
        yield _check_budget, budget_id, amount


def _check_work_limit(view: View, limit_id: str, slots: int) -> Shortage | None:
    limit = view.rows(work_limits.LIMITS).get(limit_id)
    if limit is None:  # it was purged with its run, so the task's run has ended too
        return Shortage("work-limit", limit_id, "", "the work limit was deleted with its run", ())
    taken = work_limits.outstanding(view, limit)
    if taken + slots <= limit.max_outstanding:
        return None
    text = f"the work limit {limit.name!r} has {taken} of {limit.max_outstanding} slots in use"
    topics = (work_limits.topic(limit_id), (work_limits.LIMITS.name, limit_id))
    return Shortage("work-limit", limit_id, limit.name, text, topics)


def _check_pool(view: View, pool_id: str, units: int) -> Shortage | None:
    pool = view.rows(pools.POOLS)[pool_id]
    free = pools.free_units(view, pool)
    if units <= free:
        return None
    text = f"the pool {pool.name!r} has {free} of {pool.units} units free, {units} needed"
    if units > pool.units:
        text = f"the pool {pool.name!r} has a total size of {pool.units}, {units} needed"
    elif pools.has_waiters(view, pool):
        text = f"other clients are already waiting for the pool {pool.name!r}"
    topics = (*pools.topics(pool_id), *_head_waiter_topics(view, pools.WAIT_QUEUE_KIND, pool_id, unsignalled=True))
    return Shortage("permit", pool_id, pool.name, text, topics)


def _check_quota(view: View, quota_id: str, units: int) -> Shortage | None:
    quota = view.rows(quotas.QUOTAS)[quota_id]
    error = quotas.shortage(view, quota, units)
    if error is None:
        return None
    text, again_at_ms = error.message, None
    topics = (*quotas.topics(quota_id), *_head_waiter_topics(view, quotas.WAIT_QUEUE_KIND, quota_id))
    if units > quota.rate.limit:
        text = f"the quota {quota.name!r} has a unitsLimit of {quota.rate.limit}, {units} needed"
    else:
        again_at_ms = quotas.available_at(view, quota, units)
    return Shortage("allowance", quota_id, quota.name, text, topics, again_at_ms)


def _check_budget(view: View, account_id: str, amount: int) -> Shortage | None:
    budget = accounts.get(view, account_id)
    if not _can_block(view, budget, amount):
        return None
    error = reservations.shortage(view, budget, amount)
    waiting = _head_waiter_topics(view, budgets.WAIT_QUEUE_KIND, account_id)
    if error is None and not waiting:
        return None
    text = f"other clients are already waiting for the budget {budget.full_name!r}" if error is None else error.message
    # No retry time is needed: a period reset notifies these topics, as does every other change that frees money.
    topics = (*reservations.topics(account_id), *([wait_queue.topic(account_id), *waiting] if waiting else []))
    return Shortage("budget", budget.budget_id, budget.full_name, text, topics)


def _can_block(view: View, budget: Budget, amount: int) -> bool:
    """Return whether tasks wait for this account. Those of a run that has spent its own are selected, and fail."""
    return not budget.is_split and not (budget.per_run and reservations.is_exhausted(view, budget, amount))


def _head_waiter_topics(view: View, kind: str, queue_id: str, *, unsignalled: bool = False) -> list[Topic]:
    """Return the topics notified when the first waiter's run ends, which removes that waiter from the wait queue."""
    head = wait_queue.head(view, kind, queue_id, unsignalled=unsignalled)
    return [] if head is None else runs.lineage_topics(view, head.scope_id)


def admission_capacity(view: View, requirements: ResourceRequirements, limit_id: str) -> dict[Topic, int]:
    """Return how many such tasks each resource could admit now, keyed by the resource's topic. Assumes no shortage."""
    found: dict[Topic, int] = {}
    if limit_id:
        limit = view.rows(work_limits.LIMITS)[limit_id]
        found[work_limits.topic(limit_id)] = limit.max_outstanding - work_limits.outstanding(view, limit)
    for pool_id, units in requirements.pools:
        found[pools.topics(pool_id)[0]] = pools.free_units(view, view.rows(pools.POOLS)[pool_id]) // units
    for quota_id, units in requirements.quotas:
        quota = view.rows(quotas.QUOTAS)[quota_id]
        left = algorithms.left(quota.rate, quota.meter, view.wall_now_ms)
        found[quotas.topics(quota_id)[0]] = left // units
    for account_id, amount in requirements.money():
        if amount and _can_block(view, budget := accounts.get(view, account_id), amount):
            # A key that is short still takes one admission, which parks the task.
            found[reservations.topics(account_id)[0]] = reservations.available(view, budget) // amount or 1
    return found


def take(
    context: Context,
    requirements: ResourceRequirements,
    *,
    scope_id: str,
    holder: str,
    session: str,
    seconds: int,
    task_run_id: str = "",
    charge_on_expiry: bool = False,
) -> AcquiredResources:
    """Acquire everything except the work limit slot. `shortage` must have returned None in this operation.

    Args:
        scope_id: The run that will own the grants and reservations.
        seconds: Lease duration of the pool grants.
        task_run_id: The run that will own the reservations in the keys of split budgets instead.
        charge_on_expiry: Whether the reservations are charged if they end with the lease.
    """
    if requirements is NO_REQUIREMENTS:
        return NOTHING_ACQUIRED
    grants, consumptions, reserved = [], [], []
    for pool_id, units in requirements.pools:
        pool = context.rows(pools.POOLS)[pool_id]
        grant = pools.take(context, pool, units, scope_id, holder, session, seconds)
        assert grant is not None, (requirements, pool)
        grants.append(grant.id)
    for quota_id, units in requirements.quotas:
        quota = context.rows(quotas.QUOTAS)[quota_id]
        consumptions.append(quotas.take(context, quota, units, scope_id, holder))
    for account_id, amount in requirements.money():
        budget = accounts.get(context, account_id)
        assert not budget.is_split, budget
        owner = scope_id if budget.key is None else task_run_id
        reserved.append(
            reservations.reserve(context, budget, owner, holder, amount, charge_on_expiry=charge_on_expiry).id
        )
    return AcquiredResources(tuple(grants), tuple(consumptions), tuple(reserved))


def renew(context: Context, grants: tuple[str, ...], seconds: int) -> None:
    """Extend the pool grants of a delivery to match its renewed lease."""
    for grant_id in grants:
        grant = context.rows(pools.GRANTS).get(grant_id)
        if grant is not None and pools.is_held(context, grant):
            pools.renew(context, grant, pools.extend_lease(context, grant, seconds))


def release(context: Context, grants: tuple[str, ...], reserved: tuple[str, ...], lease_left_ms: int | None) -> None:
    """Release a delivery's pool units. Its budget reservations are released too unless settled within an hour.

    If the worker did not end the delivery, they end with the lease instead, so that they cannot block the next attempt.
    """
    for grant_id in grants:
        pools.release(context, grant_id)
    for reservation_id in reserved:
        reservation = context.rows(reservations.RESERVATIONS).get(reservation_id)
        if reservation is not None and reservations.state(context, reservation) == ACTIVE:
            if lease_left_ms is None:
                reservations.settle_within(context, replace(reservation, charge_on_expiry=UNSET), RESERVED_AFTER_MS)
            else:
                reservations.settle_within(context, replace(reservation, orphaned=True), lease_left_ms)
