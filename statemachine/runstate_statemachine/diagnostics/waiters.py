"""Places in lines, as they are told to people: who waits, for what, behind whom, and who has it meanwhile.

Told is who stands in a line by now, whether or not the sweep came by: it has time left, and its run takes new work. Who
is signalled for a claim owns it already. Units that are set aside for a place in a pool's line have yet to be taken, so
that one still waits.

Everything that waits in a space, and for what: who stands in lines, who waits at barriers, what is being run once.

Who waits at a barrier has arrived there and is known by its arrival's key. Who asks for a result that another one is
about to make waits at its node, without a trace in the state; told is whom it waits for.
"""

from __future__ import annotations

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
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.leasing.wait_queue import IN_SPACE, QUEUE, SIGNALED, WAITERS, Waiter
from runstate_statemachine.primitives.barriers import state as barriers
from runstate_statemachine.primitives.barriers.state import Barrier
from runstate_statemachine.primitives.claims import state as claims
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

HOLDERS_LISTED_MAX = 3  # of what somebody waits for, those whose leases end first
EXPIRED_GRANTS_MAX = 64  # grants of one pool that lapsed and are not swept yet, of which notice is taken


class HeldBy(Response, frozen=True, kw_only=True):
    """Who has what somebody waits for. units: of a pool."""

    holder: str
    lease_expires_at: str
    units: int | UnsetType = UNSET


class Place(Response, frozen=True, kw_only=True):
    """One place in a line. position: 1 for the first. behind: who stands right before it. held_by: who has it now, at
    most three, those whose leases end first.
    """

    waiter_id: str
    scope_id: str
    holder: str
    since: str
    position: int
    behind: str | UnsetType = UNSET
    held_by: list[HeldBy]


class PoolPlace(Place, frozen=True, kw_only=True):
    """permit: the pool's name. state: SIGNALED when units are set aside that have yet to be taken. free, of: units."""

    permit: str
    permit_id: str
    units: int
    state: Literal["WAITING", "SIGNALED"]
    free: int
    of: int


class AllowancePlace(Place, frozen=True, kw_only=True):
    """allowance: the quota's name. free, of: units. until: when its cooldown ends."""

    allowance: str
    allowance_id: str
    units: int
    free: int
    of: int
    until: str | UnsetType = UNSET


class ClaimPlace(Place, frozen=True, kw_only=True):
    key: str


class WaitersByKind(msgspec.Struct):
    """Places by what they wait for, each in the order in which they were found."""

    pools: list[PoolPlace] = []
    quotas: list[AllowancePlace] = []
    claims: list[ClaimPlace] = []


class ResourceSummary(msgspec.Struct, frozen=True):
    """What those in one line wait for."""

    name: str
    held_by: list[HeldBy]
    free: int = 0
    of: int = 0
    until: str | UnsetType = UNSET


def group_by_kind(view: View, waiters: Iterable[Waiter]) -> WaitersByKind:
    """The waiters as they are told. What a line is for is looked at once."""
    found, things = WaitersByKind(), dict[tuple[str, str], ResourceSummary]()
    for waiter in waiters:
        line = waiter.line
        thing = things.get((waiter.kind, line))
        if thing is None:
            thing = things[waiter.kind, line] = summarize_resource(view, waiter.kind, line)
        place = {
            "waiter_id": waiter.id,
            "scope_id": waiter.scope_id,
            "holder": waiter.holder,
            "since": time_text(waiter.since_ms),
            "position": wait_queue.position(view, waiter),
            "behind": _predecessor(view, waiter),
            "held_by": thing.held_by,
        }
        units = {"units": waiter.units, "free": thing.free, "of": thing.of}
        match waiter.kind:
            case pools.WAIT_QUEUE_KIND:
                found.pools.append(
                    PoolPlace(**place, **units, permit=thing.name, permit_id=line, state=waiter.state)  # type: ignore[arg-type]
                )
            case quotas.WAIT_QUEUE_KIND:
                found.quotas.append(
                    AllowancePlace(**place, **units, allowance=thing.name, allowance_id=line, until=thing.until)  # type: ignore[arg-type]
                )
            case _:
                found.claims.append(ClaimPlace(**place, key=thing.name))  # type: ignore[arg-type]
    return found


def _predecessor(view: View, waiter: Waiter) -> str | UnsetType:
    before = next(view.rows(WAITERS).backwards(QUEUE, (waiter.kind, waiter.line), before=waiter.place), None)
    return UNSET if before is None else before.holder


def summarize_resource(view: View, kind: str, line: str) -> ResourceSummary:
    """What the line is for, and who has it."""
    match kind:
        case pools.WAIT_QUEUE_KIND:
            pool = view.rows(pools.POOLS)[line]
            grants = islice(pools.live_grants(view, pool), HOLDERS_LISTED_MAX)
            held_by = [_held(view, grant.lease, grant.units) for grant in grants]
            return ResourceSummary(pool.name, held_by, pools.available(view, pool, EXPIRED_GRANTS_MAX), pool.units)
        case quotas.WAIT_QUEUE_KIND:
            quota = view.rows(quotas.QUOTAS)[line]
            until = time_text(quota.cooldown_until_ms) if quota.cooldown_until_ms > view.wall_now_ms else UNSET
            free = algorithms.left(quota.rate, quota.meter, view.wall_now_ms)
            return ResourceSummary(quota.name, [], free, quota.rate.limit, until)
        case claims.WAIT_QUEUE_KIND:
            scope_id, _, key = line.partition("/")
            claim = view.rows(claims.CLAIMS).get((scope_id, key))
            owned = claim is not None and claims.is_owned(view, claim)
            return ResourceSummary(key, [_held(view, claim.lease)] if claim is not None and owned else [])
    raise AssertionError(f"it is not known how to tell of those who wait for {kind}")


def _held(view: View, lease: Lease, units: int | UnsetType = UNSET) -> HeldBy:
    return HeldBy(holder=lease.holder, lease_expires_at=view.lease_text(lease.deadline_ms), units=units)


class WaiterFilter:
    """Says who of many waiters is told, and looks at each run once.

    Only for one look: what it has found out stands only as long as nothing changes.
    """

    def __init__(self, view: View) -> None:
        self._view = view
        self._active_runs: dict[str, bool] = {}

    def is_waiting(self, waiter: Waiter) -> bool:
        if waiter.due_ms <= self._view.lease_now_ms or not self.is_run_active(waiter.scope_id):
            return False
        return waiter.state != wait_queue.ABSENT and (waiter.kind != claims.WAIT_QUEUE_KIND or waiter.state != SIGNALED)

    def is_run_active(self, scope_id: str) -> bool:
        """Whether neither the run nor one above it has ended."""
        known = self._active_runs.get(scope_id)
        if known is None:
            scope = self._view.rows(runs.RUNS).get(scope_id)
            known = scope is not None and runs.own_state(self._view, scope) == runs.ACTIVE
            if known and scope is not None and scope.parent_id is not None:
                known = self.is_run_active(scope.parent_id)
            self._active_runs[scope_id] = known
        return known


WAITS_LIMIT_DEFAULT = 1_000  # released clients ask for one page
ARRIVALS_LISTED_MAX = 10  # of one barrier


class ListWaits(Request, frozen=True):
    limit: Limit = WAITS_LIMIT_DEFAULT
    cursor: Cursor | None = None


class BarrierWait(Response, frozen=True, kw_only=True):
    """A barrier at which somebody waits. missing: how many have yet to arrive. arrival_keys: of the last ten."""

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
    """A key that somebody runs; whoever asks for its result waits for that one."""

    key: str
    scope_id: str
    holder: str
    since: str
    lease_expires_at: str


class Waits(Response, frozen=True):
    """waiting: for units of pools; waiting_allowances: for units of quotas; waiting_claims: for keys."""

    now: str
    waiting: list[PoolPlace]
    waiting_allowances: list[AllowancePlace]
    waiting_claims: list[ClaimPlace]
    waiting_barriers: list[BarrierWait]
    running_once: list[OnceRun]
    next_cursor: str | None


@dataclass(frozen=True)
class Section:
    """Records of a space that are told, one after the other. matches: made for one look."""

    table: Table[Any]
    index: Ordered[Any]
    matches: Callable[[View], Callable[[Any], bool]]


def has_waiters(view: View, barrier: Barrier) -> bool:
    """Whether somebody waits at the barrier by now."""
    return barriers.last_arrival(view, barrier) is not None and barriers.effective_state(view, barrier) == barriers.OPEN


def _is_running(view: View, judge: WaiterFilter, once: Once) -> bool:
    """Whether somebody runs the key by now and others may wait for it."""
    return leases.live(view, once.lease) and judge.is_run_active(once.scope_id)


SECTIONS = (
    Section(WAITERS, IN_SPACE, lambda view: WaiterFilter(view).is_waiting),
    Section(barriers.BARRIERS, barriers.OPEN_IN_SPACE, lambda view: partial(has_waiters, view)),
    Section(once.ONCE, once.HELD_IN_SPACE, lambda view: partial(_is_running, view, WaiterFilter(view))),
)


@query("ops.waits", "GET /ops/waits", permissions=READ)
def list_all(view: View, request: ListWaits) -> Waits:
    """All who wait in the space, and for what: those in lines, longest first, then barriers, then keys that are run."""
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
    in_lines, at_barriers, run_once = found
    waiting = group_by_kind(view, in_lines)
    return Waits(
        time_text(view.read_now_ms),
        waiting.pools,
        waiting.quotas,
        waiting.claims,
        [_barrier_view(view, barrier) for barrier in at_barriers],
        [_once_view(view, once) for once in run_once],
        cursor,
    )


def _position(cursor: str | None) -> tuple[int, str | None]:
    """In which section a page begins, and with which cursor of that one. Raises VALIDATION_FAILED."""
    number, dot, inner = ("0", ".", "") if cursor is None else cursor.partition(".")
    if not dot or number not in map(str, range(len(SECTIONS))):
        raise ApiError(VALIDATION_FAILED, "cursor: not one that this list answered")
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
