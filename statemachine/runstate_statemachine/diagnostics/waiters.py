"""List the waiters of a space: what each waits for, its position, and the current holders of the resource.

A waiter is listed if its wait has not timed out and its run is active, regardless of the sweep's progress. A signalled
claim waiter already owns the claim and is omitted. A signalled pool waiter is listed until it takes its reserved units.
A hold can have a position in several queues, and is listed only at the resource that blocks it.

Barrier participants are identified by their arrival keys. Clients that wait for a `once` result long-poll on their node
and are not in the replicated state, so the query lists the running executions instead.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, Literal

import msgspec
from msgspec import UNSET, UnsetType

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import READ, query
from runstate_statemachine.leasing import leases, wait_queue
from runstate_statemachine.leasing.keyed import KeyOf
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.leasing.wait_queue import IN_SPACE, QUEUE, SIGNALED, WAITERS, Waiter
from runstate_statemachine.primitives.barriers import state as barriers
from runstate_statemachine.primitives.barriers.state import Barrier
from runstate_statemachine.primitives.budgets import accounts, amounts, reservations
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.claims import state as claims
from runstate_statemachine.primitives.holds.state import HOLDS
from runstate_statemachine.primitives.once import state as once
from runstate_statemachine.primitives.once.state import Once
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.quotas import algorithms
from runstate_statemachine.primitives.quotas import state as quotas
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import Cursor, Limit, Request, Response, time_text
from runstate_statemachine.store.pagination import page
from runstate_statemachine.store.tables import Ordered, Table

HOLDERS_LISTED_MAX = 3  # holders listed per resource, earliest lease expiry first
EXPIRED_GRANTS_MAX = 64  # expired but unswept grants per pool that are counted as free


class HeldBy(Response, frozen=True, kw_only=True):
    """A current holder of the resource that a waiter needs. `units` is present for a pool."""

    holder: str
    lease_expires_at: str
    units: int | UnsetType = UNSET


class Place(Response, frozen=True, kw_only=True):
    """A waiter in a FIFO wait queue.

    `position` is 1 for the first waiter. `behind` is the holder name of the waiter directly ahead. `heldBy` lists up to
    three current holders, earliest lease expiry first. `holdId` is present if a hold waits.
    """

    waiter_id: str
    hold_id: str | UnsetType = UNSET
    scope_id: str
    holder: str
    since: str
    position: int
    behind: str | UnsetType = UNSET
    held_by: list[HeldBy]


class PoolPlace(Place, frozen=True, kw_only=True):
    """A waiter for units of a pool.

    `permit` is the pool's name. `state` is SIGNALED if units are reserved for the waiter but not yet taken. The pool
    has `free` units available out of a total of `of`. `position` is 1 for the first waiter, `behind` names the waiter
    directly ahead, and `heldBy` lists up to three holders. With `key`, all of these describe that key of the pool
    `permitId`.
    """

    permit: str
    permit_id: str
    key: str | UnsetType = UNSET
    units: int
    state: Literal["WAITING", "SIGNALED"]
    free: int
    of: int


class AllowancePlace(Place, frozen=True, kw_only=True):
    """A waiter for units of a quota.

    `allowance` is the quota's name. The quota has `free` units available out of a total of `of`. `until` is the end of
    its cooldown, if it is in one. `position` is 1 for the first waiter, and `behind` names the waiter directly ahead.
    `debt` is the usage above the limit, if any. With `key`, all of these describe that key of the quota `allowanceId`.
    """

    allowance: str
    allowance_id: str
    key: str | UnsetType = UNSET
    units: int
    free: int
    of: int
    until: str | UnsetType = UNSET
    debt: int | UnsetType = UNSET


class BudgetPlace(Place, frozen=True, kw_only=True):
    """A hold that waits for money that others have reserved.

    `budget` is the budget's name. The hold needs `amount`, and the budget has `available` and `reserved`, all exact and
    in major units. `position` is 1 for the first waiter, and `behind` names the waiter directly ahead.
    """

    budget: str
    budget_id: str
    key: str | UnsetType = UNSET
    currency: str
    amount: str
    available: str
    reserved: str


class ClaimPlace(Place, frozen=True, kw_only=True):
    """A waiter for a claim.

    `position` is 1 for the first waiter, `behind` names the waiter directly ahead, and `heldBy` lists the current
    owner.
    """

    key: str


class WaitersByKind(msgspec.Struct):
    """Waiter views by resource type, each in input order."""

    pools: list[PoolPlace] = []
    quotas: list[AllowancePlace] = []
    claims: list[ClaimPlace] = []
    budgets: list[BudgetPlace] = []


class ResourceSummary(msgspec.Struct, frozen=True):
    """The resource that a wait queue is for: its holders, available (`free`) and total (`of`) units, and cooldown.

    `key` is set for a key of a resource. `money` has the fields of a `BudgetPlace` that describe the budget.
    """

    name: str
    held_by: list[HeldBy]
    free: int = 0
    of: int = 0
    until: str | UnsetType = UNSET
    debt: int = 0
    key: KeyOf | UnsetType = UNSET
    money: dict[str, str] = {}


def group_by_kind(view: View, waiters: Iterable[Waiter]) -> WaitersByKind:
    """Convert waiters to API views, grouped by resource type. Each resource is summarized once."""
    found, resources = WaitersByKind(), dict[tuple[str, str], ResourceSummary]()
    for waiter in waiters:
        queue_id = waiter.line
        resource = resources.get((waiter.kind, queue_id))
        if resource is None:
            resource = resources[waiter.kind, queue_id] = summarize_resource(view, waiter.kind, queue_id)
        fields: dict[str, Any] = {
            "waiter_id": waiter.id,
            "hold_id": waiter.hold_id,
            "scope_id": waiter.scope_id,
            "holder": waiter.holder,
            "since": time_text(waiter.since_ms),
            "position": wait_queue.position(view, waiter),
            "behind": _predecessor(view, waiter),
            "held_by": resource.held_by,
        }
        units: dict[str, Any] = {"units": waiter.units, "free": resource.free, "of": resource.of}
        if resource.key is not UNSET:
            queue_id, units["key"] = resource.key.parent_id, resource.key.name
        match waiter.kind:
            case pools.WAIT_QUEUE_KIND:
                found.pools.append(
                    PoolPlace(**fields, **units, permit=resource.name, permit_id=queue_id, state=waiter.state)  # type: ignore[arg-type]
                )
            case quotas.WAIT_QUEUE_KIND:
                units |= {"until": resource.until, "debt": resource.debt or UNSET}
                found.quotas.append(AllowancePlace(**fields, **units, allowance=resource.name, allowance_id=queue_id))
            case budgets.WAIT_QUEUE_KIND:
                amount = amounts.text(needed_money(view, waiter), view.rows(budgets.BUDGETS)[queue_id].scale)
                fields |= resource.money | {"key": units.get("key", UNSET)}
                found.budgets.append(BudgetPlace(**fields, budget=resource.name, budget_id=queue_id, amount=amount))
            case _:
                found.claims.append(ClaimPlace(**fields, key=resource.name))
    return found


def blocked_at(view: View, waiter: Waiter) -> Waiter:
    """Return the waiter of the same hold for the resource that is short. Without a hold, return the waiter itself."""
    hold = None if waiter.hold_id is UNSET else view.rows(HOLDS).get(waiter.hold_id)
    return waiter if hold is None or not hold.waiter_ids else view.rows(WAITERS).get(hold.waiter_ids[-1]) or waiter


def needed_money(view: View, waiter: Waiter) -> int:
    """Return the exact amount that a budget's waiter needs. Its `units` are rounded up."""
    return next(need.amount for need in view.rows(HOLDS)[waiter.hold_id].needs if need.place == waiter.place)


def _predecessor(view: View, waiter: Waiter) -> str | UnsetType:
    before = next(view.rows(WAITERS).backwards(QUEUE, (waiter.kind, waiter.line), before=waiter.place), None)
    return UNSET if before is None else before.holder


def summarize_resource(view: View, kind: str, queue_id: str) -> ResourceSummary:
    """Summarize the pool, quota, budget or claim that a wait queue is for."""
    match kind:
        case pools.WAIT_QUEUE_KIND:
            pool = view.rows(pools.POOLS)[queue_id]
            grants = islice(pools.live_grants(view, pool), HOLDERS_LISTED_MAX)
            held_by = [_held(view, grant.lease, grant.units) for grant in grants]
            free = pools.available(view, pool, EXPIRED_GRANTS_MAX)
            return ResourceSummary(pool.name, held_by, free, pool.units, key=pool.key)
        case quotas.WAIT_QUEUE_KIND:
            quota = view.rows(quotas.QUOTAS)[queue_id]
            until = time_text(quota.cooldown_until_ms) if quota.cooldown_until_ms > view.wall_now_ms else UNSET
            left = quota.rate.limit - algorithms.used(quota.rate, quota.meter, view.wall_now_ms)
            return ResourceSummary(quota.name, [], max(left, 0), quota.rate.limit, until, max(-left, 0), quota.key)
        case budgets.WAIT_QUEUE_KIND:
            budget = accounts.get(view, queue_id)
            money = {
                "currency": budget.currency,
                "available": amounts.text(reservations.available(view, budget), budget.scale),
                "reserved": amounts.text(reservations.reserved(view, budget), budget.scale),
            }
            key_of = UNSET if budget.key is None else KeyOf(budget.budget_id, budget.key, 0)
            return ResourceSummary(budget.full_name, [], key=key_of, money=money)
        case claims.WAIT_QUEUE_KIND:
            scope_id, _, key = queue_id.partition("/")
            claim = view.rows(claims.CLAIMS).get((scope_id, key))
            owned = claim is not None and claims.is_owned(view, claim)
            return ResourceSummary(key, [_held(view, claim.lease)] if claim is not None and owned else [])
    raise AssertionError(f"unknown wait queue kind: {kind}")


def _held(view: View, lease: Lease, units: int | UnsetType = UNSET) -> HeldBy:
    return HeldBy(holder=lease.holder, lease_expires_at=view.lease_text(lease.deadline_ms), units=units)


class WaiterFilter:
    """Selects the waiters that are still waiting.

    It caches the state of each run, so an instance is valid only while the state does not change.
    """

    def __init__(self, view: View) -> None:
        self._view = view
        self._active_runs: dict[str, bool] = {}

    def is_waiting(self, waiter: Waiter) -> bool:
        if waiter.due_ms <= self._view.lease_now_ms or not self.is_run_active(waiter.scope_id):
            return False
        return waiter.state != wait_queue.ABSENT and (waiter.kind != claims.WAIT_QUEUE_KIND or waiter.state != SIGNALED)

    def is_listed(self, waiter: Waiter) -> bool:
        """Return whether the waiter is still waiting, and is not just a position that a hold keeps."""
        return self.is_waiting(waiter) and blocked_at(self._view, waiter).id == waiter.id

    def is_run_active(self, scope_id: str) -> bool:
        """Return whether the run and all its ancestors are active."""
        known = self._active_runs.get(scope_id)
        if known is None:
            run = self._view.rows(runs.RUNS).get(scope_id)
            known = run is not None and runs.own_state(self._view, run) == runs.ACTIVE
            if known and run is not None and run.parent_id is not None:
                known = self.is_run_active(run.parent_id)
            self._active_runs[scope_id] = known
        return known


WAITS_LIMIT_DEFAULT = 1_000  # some clients read only the first page
ARRIVALS_LISTED_MAX = 10  # per barrier


class ListWaits(Request, frozen=True):
    limit: Limit = WAITS_LIMIT_DEFAULT
    cursor: Cursor | None = None


class BarrierWait(Response, frozen=True, kw_only=True):
    """A barrier with waiting participants.

    `missing` is the number that have not arrived yet. `arrivalKeys` lists the ten most recent arrivals.
    """

    barrier_id: str
    name: str | UnsetType = UNSET
    scope_id: str
    epoch: int
    target: int
    arrived: int
    missing: int
    last_arrival_at: str
    arrival_keys: list[str]


class OnceRun(Response, frozen=True):
    """A running `once` execution. Clients that request the same key wait for its result."""

    key: str
    scope_id: str
    holder: str
    since: str
    lease_expires_at: str


class Waits(Response, frozen=True):
    """The waiters of a space.

    `waiting` lists the waiters for pools, `waitingAllowances` those for quotas and `waitingClaims` those for claims.
    `waitingBudgets` lists those for budgets, and is absent if there are none. A hold is listed once, at the resource
    that blocks it.
    """

    now: str
    waiting: list[PoolPlace]
    waiting_allowances: list[AllowancePlace]
    waiting_claims: list[ClaimPlace]
    waiting_barriers: list[BarrierWait]
    running_once: list[OnceRun]
    next_cursor: str | None
    waiting_budgets: list[BudgetPlace] | UnsetType = UNSET


@dataclass(frozen=True)
class Section:
    """One type of record in the list of waits. `matches` creates the filter for one query."""

    table: Table[Any]
    index: Ordered[Any]
    matches: Callable[[View], Callable[[Any], bool]]


def has_waiters(view: View, barrier: Barrier) -> bool:
    """Return whether the barrier is open and at least one participant has arrived."""
    return barriers.last_arrival(view, barrier) is not None and barriers.effective_state(view, barrier) == barriers.OPEN


def _is_running(view: View, waiter_filter: WaiterFilter, once: Once) -> bool:
    """Return whether a `once` key has an unexpired lease in an active run."""
    return leases.live(view, once.lease) and waiter_filter.is_run_active(once.scope_id)


SECTIONS = (
    Section(WAITERS, IN_SPACE, lambda view: WaiterFilter(view).is_listed),
    Section(barriers.BARRIERS, barriers.OPEN_IN_SPACE, lambda view: partial(has_waiters, view)),
    Section(once.ONCE, once.HELD_IN_SPACE, lambda view: partial(_is_running, view, WaiterFilter(view))),
)


@query("ops.waits", "GET /ops/waits", permissions=READ)
def list_all(view: View, request: ListWaits) -> Waits:
    """List everything that is waiting in the space.

    Pages return the waiters for pools, quotas, budgets and claims (longest wait first), then barriers, then running
    `once` executions.
    """
    number, inner = _position(request.cursor)
    found: list[list[Any]] = [[] for _ in SECTIONS]
    left, cursor = request.limit, None
    while number < len(SECTIONS) and cursor is None:
        section = SECTIONS[number]
        rows = view.rows(section.table)
        if left:
            found[number], inner = page(rows, section.index, view.space, left, inner, section.matches(view))
            left -= len(found[number])
            if inner is not None:
                cursor = f"{number}.{inner}"
        elif rows.first(section.index, view.space) is not None:
            cursor = f"{number}."
        number += 1
    queued, at_barriers, run_once = found
    waiting = group_by_kind(view, queued)
    return Waits(
        time_text(view.read_now_ms),
        waiting.pools,
        waiting.quotas,
        waiting.claims,
        [_barrier_view(view, barrier) for barrier in at_barriers],
        [_once_view(view, once) for once in run_once],
        cursor,
        waiting.budgets or UNSET,
    )


def _position(cursor: str | None) -> tuple[int, str | None]:
    """Split a cursor into a section number and the cursor within that section. Raises VALIDATION_FAILED."""
    number, dot, inner = ("0", ".", "") if cursor is None else cursor.partition(".")
    if not dot or number not in map(str, range(len(SECTIONS))):
        raise ApiError(VALIDATION_FAILED, "cursor: invalid; use nextCursor from the previous page of this list")
    return int(number), inner or None


def _barrier_view(view: View, barrier: Barrier) -> BarrierWait:
    arrived, last = barriers.arrival_count(view, barrier), barriers.last_arrival(view, barrier)
    assert last is not None, barrier
    newest = view.rows(barriers.ARRIVALS).backwards(barriers.NEWEST, (barrier.id, barrier.epoch))
    return BarrierWait(
        barrier_id=barrier.id,
        name=UNSET if barrier.name is None else barrier.name,
        scope_id=barrier.scope_id,
        epoch=barrier.epoch,
        target=barrier.target,
        arrived=arrived,
        missing=barrier.target - arrived,
        last_arrival_at=time_text(last.at_ms),
        arrival_keys=[arrival.key for arrival in islice(newest, ARRIVALS_LISTED_MAX)],
    )


def _once_view(view: View, once: Once) -> OnceRun:
    lease = once.lease
    return OnceRun(once.key, once.scope_id, lease.holder, time_text(lease.since_ms), view.lease_text(lease.deadline_ms))
