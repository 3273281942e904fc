"""What a task needs before it may start: units of pools and quotas, money of budgets, a slot of a work limit.

All of it is taken in one operation, or nothing. A pool or quota in whose line somebody waits gives nothing to a task,
nor does a quota that cools down. `shortage` says what is missing, by the same sums that decide; whoever asked it in the
same operation and heard of nothing may call `take`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TypeAlias

from msgspec import UNSET, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.leasing import wait_queue
from runstate_statemachine.primitives.budgets import amounts, reservations
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.budgets.reservations import ACTIVE
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.quotas import algorithms
from runstate_statemachine.primitives.quotas import state as quotas
from runstate_statemachine.primitives.work_limits import state as work_limits
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Topic

RESERVED_AFTER_MS = 3_600_000  # wall time for which money stays reserved once the delivery it came with has ended


class ResourceRequirements(Record, frozen=True):
    """Each in the order of the ids, and every id once. pools, quotas: units. budgets: minor units to reserve.

    exact: minor units and fraction for each of `budgets`, set if any has a fraction. `budgets` then holds the rounded
    amounts by which clients without exact amounts declare the same requirements.
    """

    pools: tuple[tuple[str, int], ...] = ()
    quotas: tuple[tuple[str, int], ...] = ()
    budgets: tuple[tuple[str, int], ...] = ()
    exact: tuple[tuple[int, int], ...] | UnsetType = UNSET

    def money(self) -> list[tuple[str, int]]:
        """Return each budget's id with the exact amount to reserve."""
        if self.exact is UNSET:
            return [(id_, amounts.join(minor)) for id_, minor in self.budgets]
        return [(id_, amounts.join(pair)) for (id_, _), pair in zip(self.budgets, self.exact, strict=True)]

    def refines(self, other: ResourceRequirements) -> bool:
        """Return whether `other` is the rounded form of these requirements."""
        return self.exact is not UNSET and other == ResourceRequirements(self.pools, self.quotas, self.budgets)


NO_REQUIREMENTS = ResourceRequirements()


@dataclass(frozen=True, slots=True)
class AcquiredResources:
    """What was taken with a delivery: ids of grants, of consumptions and of reservations."""

    grants: tuple[str, ...] = ()
    consumptions: tuple[str, ...] = ()
    reservations: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Shortage:
    """One thing that is short.

    kind: permit, allowance, budget or work-limit. topics: what is touched when it may be there. again_at_ms: wall time
    at which it may be there although nothing is touched; None if there is no such time, as when more is needed than
    there is in all.
    """

    kind: str
    id: str
    name: str
    message: str
    topics: tuple[Topic, ...]
    again_at_ms: int | None = None


ShortageCache: TypeAlias = dict[tuple[str, int], Shortage | None]  # by id and how much of it
ShortageCheck: TypeAlias = Callable[[View, str, int], Shortage | None]


def shortage(
    view: View, needs: ResourceRequirements, limit_id: str, known: ShortageCache | None = None
) -> Shortage | None:
    """The first thing that is short. limit_id: of the work limit that a slot is needed of, "" for none."""
    return next(shortages(view, needs, limit_id, known), None)


def shortages(
    view: View, needs: ResourceRequirements, limit_id: str, known: ShortageCache | None = None
) -> Iterator[Shortage]:
    """Everything that is short. known: what was found out so far by one look, during which nothing changes."""
    known = {} if known is None else known
    for judge, id_, amount in _checks(needs, limit_id):
        if (id_, amount) not in known:
            known[id_, amount] = judge(view, id_, amount)
        found = known[id_, amount]
        if found is not None:
            yield found


def _checks(needs: ResourceRequirements, limit_id: str) -> Iterator[tuple[ShortageCheck, str, int]]:
    if limit_id:
        yield _check_work_limit, limit_id, 1
    for pool_id, units in needs.pools:
        yield _check_pool, pool_id, units
    for allowance_id, units in needs.quotas:
        yield _check_quota, allowance_id, units
    for budget_id, amount in needs.money():
        yield _check_budget, budget_id, amount


def _check_work_limit(view: View, limit_id: str, slots: int) -> Shortage | None:
    limit = view.rows(work_limits.LIMITS).get(limit_id)
    if limit is None:  # it went with its run, and then the task's run has ended as well
        return Shortage("work-limit", limit_id, "", "the work limit is gone with its run", ())
    taken = work_limits.outstanding(view, limit)
    if taken + slots <= limit.max_outstanding:
        return None
    text = f"{taken} of {limit.max_outstanding} slots of the work limit {limit.name!r} are taken"
    topics = (work_limits.topic(limit_id), (work_limits.LIMITS.name, limit_id))
    return Shortage("work-limit", limit_id, limit.name, text, topics)


def _check_pool(view: View, pool_id: str, units: int) -> Shortage | None:
    pool = view.rows(pools.POOLS)[pool_id]
    free = pools.free_units(view, pool)
    if units <= free:
        return None
    text = f"the pool {pool.name!r} has {free} of {pool.units} units free, {units} needed"
    if units > pool.units:
        text = f"the pool {pool.name!r} has {pool.units} units in all, {units} needed"
    elif pools.has_waiters(view, pool):
        text = f"others wait in line for the pool {pool.name!r}"
    topics = (*pools.topics(pool_id), *_head_waiter_topics(view, pools.WAIT_QUEUE_KIND, pool_id, unsignalled=True))
    return Shortage("permit", pool_id, pool.name, text, topics)


def _check_quota(view: View, allowance_id: str, units: int) -> Shortage | None:
    allowance = view.rows(quotas.QUOTAS)[allowance_id]
    refused = quotas.shortage(view, allowance, units)
    if refused is None:
        return None
    text, again_at_ms = refused.message, None
    topics = (*quotas.topics(allowance_id), *_head_waiter_topics(view, quotas.WAIT_QUEUE_KIND, allowance_id))
    if units > allowance.rate.limit:
        text = f"the quota {allowance.name!r} has a unitsLimit of {allowance.rate.limit}, {units} needed"
    else:
        again_at_ms = quotas.available_at(view, allowance, units)
    return Shortage("allowance", allowance_id, allowance.name, text, topics, again_at_ms)


def _check_budget(view: View, budget_id: str, amount: int) -> Shortage | None:
    budget = view.rows(budgets.BUDGETS)[budget_id]
    refused = reservations.shortage(view, budget, amount)
    if refused is None:
        return None
    # When it starts afresh that is due work, and touches it; so does whatever else makes money free.
    return Shortage("budget", budget_id, budget.name, refused.message, reservations.topics(budget_id))


def _head_waiter_topics(view: View, kind: str, line: str, *, unsignalled: bool = False) -> list[Topic]:
    """What is touched when the run of the first in line ends, which stands there no longer from that entry on."""
    head = wait_queue.head(view, kind, line, unsignalled=unsignalled)
    return [] if head is None else runs.lineage_topics(view, head.scope_id)


def admission_capacity(view: View, needs: ResourceRequirements, limit_id: str) -> dict[Topic, int]:
    """How often each thing is there now that is needed, by a topic that stands for it, when nothing is short."""
    found: dict[Topic, int] = {}
    if limit_id:
        limit = view.rows(work_limits.LIMITS)[limit_id]
        found[work_limits.topic(limit_id)] = limit.max_outstanding - work_limits.outstanding(view, limit)
    for pool_id, units in needs.pools:
        found[pools.topics(pool_id)[0]] = pools.free_units(view, view.rows(pools.POOLS)[pool_id]) // units
    for allowance_id, units in needs.quotas:
        allowance = view.rows(quotas.QUOTAS)[allowance_id]
        left = algorithms.left(allowance.rate, allowance.meter, view.wall_now_ms)
        found[quotas.topics(allowance_id)[0]] = left // units
    for budget_id, amount in needs.money():
        if amount:
            available = reservations.available(view, view.rows(budgets.BUDGETS)[budget_id])
            found[reservations.topics(budget_id)[0]] = available // amount
    return found


def take(
    context: Context, needs: ResourceRequirements, *, scope_id: str, holder: str, session: str, seconds: int
) -> AcquiredResources:
    """Take all of it but the slot, for a caller to whom `shortage` had nothing to say.

    scope_id: the run that grants and reservations belong to. seconds: how long the units are held.
    """
    grants, consumptions, reserved = [], [], []
    for pool_id, units in needs.pools:
        pool = context.rows(pools.POOLS)[pool_id]
        grant = pools.take(context, pool, units, scope_id, holder, session, seconds)
        assert grant is not None, (needs, pool)
        grants.append(grant.id)
    for allowance_id, units in needs.quotas:
        allowance = context.rows(quotas.QUOTAS)[allowance_id]
        consumptions.append(quotas.take(context, allowance, units, scope_id, holder))
    for budget_id, amount in needs.money():
        budget = context.rows(budgets.BUDGETS)[budget_id]
        reserved.append(reservations.reserve(context, budget, scope_id, holder, amount).id)
    return AcquiredResources(tuple(grants), tuple(consumptions), tuple(reserved))


def renew(context: Context, grants: tuple[str, ...], seconds: int) -> None:
    """Hold the units that came with a delivery for as long as it is held now."""
    for grant_id in grants:
        grant = context.rows(pools.GRANTS).get(grant_id)
        if grant is not None and pools.is_held(context, grant):
            pools.renew(context, grant, pools.extend_lease(context, grant, seconds))


def release(context: Context, grants: tuple[str, ...], reserved: tuple[str, ...]) -> None:
    """A delivery has ended: its units are free, and its money will be if nobody settles it within an hour."""
    for grant_id in grants:
        pools.release(context, grant_id)
    for reservation_id in reserved:
        reservation = context.rows(reservations.RESERVATIONS).get(reservation_id)
        if reservation is not None and reservations.state(context, reservation) == ACTIVE:
            reservations.settle_within(context, reservation, RESERVED_AFTER_MS)
