"""Places in lines, as they are told to people: who waits, for what, behind whom, and who has it meanwhile.

Told is who stands in a line by now, whether or not the sweep came by: it has time left, and its run takes new work. Who
is signalled for a claim owns it already. Units that are set aside for a place in a pool's line have yet to be taken, so
that one still waits.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Literal

import msgspec
from msgspec import UNSET, UnsetType

from statemachine import allowance_meters, allowances, lines, ownership, permits, pools, scopes
from statemachine.context import View
from statemachine.leases import Lease
from statemachine.lines import LINE, SIGNALED, WAITERS, Waiter
from statemachine.types import Answer, time_text

HOLDERS_TOLD = 3  # of what somebody waits for, those whose leases end first
LAPSED_MAX = 64  # grants of one pool that lapsed and are not swept yet, of which notice is taken


class HeldBy(Answer, frozen=True, kw_only=True):
    """Who has what somebody waits for. units: of a pool."""

    holder: str
    lease_expires_at: str
    units: int | UnsetType = UNSET


class Place(Answer, frozen=True, kw_only=True):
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


class Waiting(msgspec.Struct):
    """Places by what they wait for, each in the order in which they were found."""

    pools: list[PoolPlace] = []
    allowances: list[AllowancePlace] = []
    claims: list[ClaimPlace] = []


class Thing(msgspec.Struct, frozen=True):
    """What those in one line wait for."""

    name: str
    held_by: list[HeldBy]
    free: int = 0
    of: int = 0
    until: str | UnsetType = UNSET


def sorted_out(view: View, waiters: Iterable[Waiter]) -> Waiting:
    """The waiters as they are told. What a line is for is looked at once."""
    found, things = Waiting(), dict[tuple[str, str], Thing]()
    for waiter in waiters:
        line = waiter.line
        thing = things.get((waiter.kind, line))
        if thing is None:
            thing = things[waiter.kind, line] = thing_of(view, waiter.kind, line)
        place = {
            "waiter_id": waiter.id,
            "scope_id": waiter.scope_id,
            "holder": waiter.holder,
            "since": time_text(waiter.since_ms),
            "position": lines.position(view, waiter),
            "behind": _behind(view, waiter),
            "held_by": thing.held_by,
        }
        units = {"units": waiter.units, "free": thing.free, "of": thing.of}
        match waiter.kind:
            case pools.LINES:
                found.pools.append(
                    PoolPlace(**place, **units, permit=thing.name, permit_id=line, state=waiter.state)  # type: ignore[arg-type]
                )
            case allowances.LINES:
                found.allowances.append(
                    AllowancePlace(**place, **units, allowance=thing.name, allowance_id=line, until=thing.until)  # type: ignore[arg-type]
                )
            case _:
                found.claims.append(ClaimPlace(**place, key=thing.name))  # type: ignore[arg-type]
    return found


def _behind(view: View, waiter: Waiter) -> str | UnsetType:
    before = next(view.rows(WAITERS).backwards(LINE, (waiter.kind, waiter.line), before=waiter.place), None)
    return UNSET if before is None else before.holder


def thing_of(view: View, kind: str, line: str) -> Thing:
    """What the line is for, and who has it."""
    match kind:
        case pools.LINES:
            pool = view.rows(pools.POOLS)[line]
            grants = islice(permits.held(view, pool), HOLDERS_TOLD)
            held_by = [_held(view, grant.lease, grant.units) for grant in grants]
            return Thing(pool.name, held_by, permits.available(view, pool, LAPSED_MAX), pool.units)
        case allowances.LINES:
            quota = view.rows(allowances.ALLOWANCES)[line]
            until = time_text(quota.cooldown_until_ms) if quota.cooldown_until_ms > view.wall_now_ms else UNSET
            free = allowance_meters.left(quota.rate, quota.meter, view.wall_now_ms)
            return Thing(quota.name, [], free, quota.rate.limit, until)
        case ownership.LINES:
            scope_id, _, key = line.partition("/")
            claim = view.rows(ownership.CLAIMS).get((scope_id, key))
            owned = claim is not None and ownership.owned(view, claim)
            return Thing(key, [_held(view, claim.lease)] if claim is not None and owned else [])
    raise AssertionError(f"it is not known how to tell of those who wait for {kind}")


def _held(view: View, lease: Lease, units: int | UnsetType = UNSET) -> HeldBy:
    return HeldBy(holder=lease.holder, lease_expires_at=view.lease_text(lease.deadline_ms), units=units)


class Judge:
    """Says who of many waiters is told, and looks at each run once.

    Only for one look: what it has found out stands only as long as nothing changes.
    """

    def __init__(self, view: View) -> None:
        self._view = view
        self._takes_work: dict[str, bool] = {}

    def waits(self, waiter: Waiter) -> bool:
        if waiter.due_ms <= self._view.lease_now_ms or not self.takes_work(waiter.scope_id):
            return False
        return waiter.state != lines.ABSENT and (waiter.kind != ownership.LINES or waiter.state != SIGNALED)

    def takes_work(self, scope_id: str) -> bool:
        """Whether neither the run nor one above it has ended."""
        known = self._takes_work.get(scope_id)
        if known is None:
            scope = self._view.rows(scopes.SCOPES).get(scope_id)
            known = scope is not None and scopes.own_state(self._view, scope) == scopes.ACTIVE
            if known and scope is not None and scope.parent_id is not None:
                known = self.takes_work(scope.parent_id)
            self._takes_work[scope_id] = known
        return known
