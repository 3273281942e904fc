"""Pools of units, which the API calls permits: how units are held and given back, and who is next.

Units are in use exactly as long as a live grant holds them; the sum is derived from the grants. Together with those set
aside for the ones who are signalled they never exceed the pool's total, but after the total was lowered: then nobody
gets more until it fits.

Whoever wants units that are not free stands in the pool's line, and nobody overtakes those who wait: what comes free,
by release, lapse or a higher total, is set aside in that same entry for the first of them, then for the next one, as
long as it suffices for the one whose turn it is. So one who waits for many is not starved by those who want few. Who
does not take what was set aside within SIGNAL_MS loses place and units, and they pass on. `line_probes` finds the
other dead waiters meanwhile.

Who may have units is asked in `permits`.

Who may have units of a pool, and who has: what the calls and other primitives ask.

A lease that has run out holds nothing any more, whether or not the sweep came by. How many such grants one call looks
at is bounded; those behind them count as held for the moment until they are swept, so that never too much is given.

Other primitives hold units by `take`, `renew` and `give_back`. The rules are in `pools`, the calls of the API in
`pool_settings`, `permit_acquisitions`, `grants` and `permit_waiters`.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice, takewhile
from typing import Any

import msgspec

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.leasing import leases, wait_queue, waiter_probes
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.leasing.wait_queue import Waiter
from runstate_statemachine.schema.errors import NOT_FOUND, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import AgentLeases, Due, Ordered, Sum, Table, Topic, Unique
from runstate_statemachine.tenancy import agent_limit

HELD = "HELD"
RELEASED = "RELEASED"
LAPSED = "LAPSED"
END_EVENTS = {RELEASED: "grant.released", LAPSED: "grant.lapsed"}  # state to event
ACQUIRED = "ACQUIRED"  # how a place in line ended that got its units

WAIT_QUEUE_KIND = "permits"  # the kind of the lines; each has the id of its pool
SIGNAL_MS = 10_000  # lease time in which units that were set aside must be taken
RETENTION_MS = 5 * 60_000  # lease time for which a grant that ended is known
CANCEL_BATCH_MAX = 64  # waiters cancelled at once
CHANGES_MAX = 512  # of records, after which the line is left to due work

event_types(
    permit_created="a pool was created",
    permit_resized="the total of a pool was changed; previousUnits: what it was",
    permit_waiter_signaled="units were set aside for the one whose turn it was",
    grant_acquired="a holder got units; waiterId: through which place in line, if any",
    grant_released="a holder gave its units back",
    grant_lapsed="a holder did not renew in time and lost its units",
)


class Pool(Record, frozen=True):
    """generation: of the last grant. turn_at_ms: lease time at which the line goes on; None while it need not."""

    id: str
    space: str
    name: str
    units: int
    generation: int = 0
    turn_at_ms: int | None = None


class Grant(Record, frozen=True):
    """Units that somebody holds, or lately held.

    state: HELD, or how it ended. waiter: the place in line through which it came, "" for none. returned: digest of what
    was said at its release. forget_at_ms: lease time, of one that ended.
    """

    id: str
    space: str
    pool_id: str
    scope_id: str
    units: int
    state: str
    lease: Lease
    waiter: str
    returned: bytes = b""
    forget_at_ms: int = 0


# ---------------------------------------------------------------------- changes


def begin(
    context: Context,
    pool: Pool,
    units: int,
    scope_id: str,
    holder: str,
    session: str,
    seconds: int,
    waiter: Waiter | None = None,
) -> Grant:
    """Make somebody the holder of units; the only place where a grant begins.

    waiter: the place in line through which it comes, for which the units were set aside.
    """
    id_ = context.new_id("grt")
    facts: dict[str, Any] = {}
    if waiter is not None:
        assert waiter.state == wait_queue.SIGNALED, waiter
        wait_queue.serve(context, waiter, ACQUIRED, id_)
        facts = {"waiterId": waiter.id}
    grants = context.rows(GRANTS)
    assert grants.total(IN_USE, pool.id) + units <= pool.units, (pool, units)
    lease = leases.grant(context, id_, context.rows(POOLS)[pool.id].generation + 1, holder, session, seconds)
    context.rows(POOLS).put(msgspec.structs.replace(context.rows(POOLS)[pool.id], generation=lease.generation))
    grant = grants.put(
        Grant(
            id=id_,
            space=context.space,
            pool_id=pool.id,
            scope_id=scope_id,
            units=units,
            state=HELD,
            lease=lease,
            waiter="" if waiter is None else waiter.id,
        )
    )
    _emit(context, "grant.acquired", grant, facts)
    return grant


def end(context: Context, grant: Grant, state: str, facts: dict[str, Any], returned: bytes = b"") -> None:
    """End a grant and pass its units on; the only place where one ends.

    state: how it ends. facts: what the event says besides. returned: digest of what was said at its release.
    """
    assert grant.state == HELD, grant
    ended = msgspec.structs.replace(
        grant, state=state, returned=returned, forget_at_ms=context.lease_now_ms + RETENTION_MS
    )
    context.rows(GRANTS).put(ended)
    _emit(context, END_EVENTS[state], ended, facts)
    signal_waiters(context, grant.pool_id)


def resize(context: Context, pool: Pool, units: int) -> Pool:
    """Change the total. Who holds units keeps them; who waits for more than that is cancelled."""
    resized = context.rows(POOLS).put(msgspec.structs.replace(pool, units=units))
    context.emit("permit.resized", ("permit", pool.id), name=pool.name, units=units, previousUnits=pool.units)
    signal_waiters(context, pool.id)
    return resized


def signal_waiters(context: Context, pool_id: str) -> None:
    """Set free units aside for those whose turn it is; the only place where anybody's turn comes.

    First what a lower total forbids is undone: units are not set aside any more for the last of those for whom they do
    not suffice, and who waits for more than all of them is cancelled. What takes many changes goes on as due work.
    """
    pool = context.rows(POOLS)[pool_id]
    changes = context.store.changes
    begun = len(changes)
    while len(changes) - begun < CHANGES_MAX:
        if (
            wait_queue.give_up_above(context, WAIT_QUEUE_KIND, pool_id, pool.units, CANCEL_BATCH_MAX)
            == CANCEL_BATCH_MAX
        ):
            continue
        left = spare_units(context, pool)
        if left < 0 and wait_queue.reserved_units(context, WAIT_QUEUE_KIND, pool_id):
            wait_queue.withdraw(context, WAIT_QUEUE_KIND, pool_id)
            continue
        turn = wait_queue.select_next(context, WAIT_QUEUE_KIND, pool_id, unsignalled=True) if left > 0 else None
        if turn is None or turn.units > left:
            return
        wait_queue.signal(context, turn, SIGNAL_MS)
        facts = {"name": pool.name, "waiterId": turn.id, "units": turn.units, "holder": turn.holder}
        context.emit("permit.waiter-signaled", ("permit", pool_id), turn.scope_id, **facts)
    context.rows(POOLS).put(msgspec.structs.replace(pool, turn_at_ms=context.lease_now_ms + 1))


def spare_units(view: View, pool: Pool) -> int:
    """Units that are neither held nor set aside, as far as the sweep came; below 0 if the total was lowered."""
    return (
        pool.units
        - view.rows(GRANTS).total(IN_USE, pool.id)
        - wait_queue.reserved_units(view, WAIT_QUEUE_KIND, pool.id)
    )


def topics(pool_id: str) -> tuple[Topic, ...]:
    """What is touched when units may have come free, or nobody waits for them any more."""
    return (POOLS.name, pool_id), (GRANTS.name, pool_id), (wait_queue.WAITERS.name, pool_id)


def _emit(context: Context, type_: str, grant: Grant, facts: dict[str, Any]) -> None:
    lease, name = grant.lease, context.rows(POOLS)[grant.pool_id].name
    context.emit(
        type_,
        ("grant", grant.id),
        grant.scope_id,
        permitId=grant.pool_id,
        name=name,
        units=grant.units,
        holder=lease.holder,
        generation=lease.generation,
        **facts,
    )


def _resume_signalling(context: Context, pool: Pool) -> None:
    context.rows(POOLS).put(msgspec.structs.replace(pool, turn_at_ms=None))
    signal_waiters(context, pool.id)


def _expire_or_purge(context: Context, grant: Grant) -> None:
    """What time does to a grant: its lease lapses, and once ended it is forgotten."""
    if grant.state == HELD:
        end(context, grant, LAPSED, {})
    else:
        context.rows(GRANTS).delete(grant.id)


# ---------------------------------------------------------------------- tables

BY_NAME: Unique[Pool] = Unique(by=lambda p: (p.space, p.name))
POOLS_IN_SPACE: Ordered[Pool] = Ordered(group=lambda p: p.space, order=lambda p: p.id)

POOLS = Table(
    "permits",
    Pool,
    key=lambda p: p.id,
    space=lambda p: p.space,
    weight=lambda p: 512 + len(p.name),
    indexes=(BY_NAME, POOLS_IN_SPACE),
    due=(Due("permits.turn", "lease", at=lambda p: p.turn_at_ms, run=_resume_signalling),),
)


def _pool_of_held(grant: Grant) -> str | None:
    return grant.pool_id if grant.state == HELD else None


IN_USE: Sum[Grant] = Sum(group=_pool_of_held, amount=lambda g: g.units)
BY_DEADLINE: Ordered[Grant] = Ordered(group=_pool_of_held, order=lambda g: (g.lease.deadline_ms, g.id))
BY_WAITER: Unique[Grant] = Unique(by=lambda g: g.waiter or None)
GRANTS_IN_RUN: Ordered[Grant] = Ordered(group=lambda g: g.scope_id, order=lambda g: g.id, fixed=True)
HELD_IN_RUN: Ordered[Grant] = Ordered(group=lambda g: g.scope_id, order=lambda g: g.id, states=(HELD,), fixed=True)
HELD_BY: AgentLeases[Grant] = AgentLeases(by=lambda g: (g.space, g.lease.holder, g.lease.session), states=(HELD,))

GRANTS = Table(
    "grants",
    Grant,
    key=lambda g: g.id,
    space=lambda g: g.space,
    weight=lambda g: 768,
    also=lambda g: (g.pool_id,),
    indexes=(IN_USE, BY_DEADLINE, BY_WAITER, GRANTS_IN_RUN, HELD_IN_RUN, HELD_BY),
    due=(
        Due(
            "grants.run-out",
            "lease",
            at=lambda g: g.lease.deadline_ms if g.state == HELD else g.forget_at_ms,
            run=_expire_or_purge,
            lazy=True,
        ),
    ),
)


def _remove(context: Context, scope_id: str, budget: int) -> int:
    """Delete the grants of a run that is forgotten. Wall time may have brought that before its leases ran out."""
    rows, begun = context.rows(GRANTS), len(context.store.changes)
    found = list(islice(rows.ordered(GRANTS_IN_RUN, scope_id), budget))
    for grant in found:
        if len(context.store.changes) - begun > CHANGES_MAX:
            return budget
        if grant.state == HELD:
            end(context, grant, LAPSED, {})
        rows.delete(grant.id)
    return len(found)


wait_queue.declare(
    WAIT_QUEUE_KIND,
    moved=signal_waiters,
    kept=True,
    check=waiter_probes.check,
    told=lambda view, line: {"permitId": line, "name": view.rows(POOLS)[line].name},
)
cleanup_hooks.register_run("grants", remove=_remove)
cleanup_hooks.register_space("permits", cleanup_hooks.delete_step(POOLS, POOLS_IN_SPACE))


EXPIRED_SCAN_MAX = 256  # grants that lapsed and are not swept yet, of which one change takes notice

# ---------------------------------------------------------------------- holding units


def take(
    context: Context, pool: Pool, units: int, scope_id: str, holder: str, session: str, seconds: int
) -> Grant | None:
    """Hold units for `seconds` from now on. None when they are not free, or somebody waits for some.

    Raises CONCURRENCY_LIMITED.
    """
    if has_waiters(context, pool):
        return None
    sweep_expired(context, pool, units)
    if spare_units(context, pool) < units:
        return None
    agent_limit.require_capacity(context, holder, session)
    return begin(context, pool, units, scope_id, holder, session, seconds)


def free_units(view: View, pool: Pool) -> int:
    """Units that `take` would give now: none while somebody waits for some."""
    return 0 if has_waiters(view, pool) else available(view, pool, EXPIRED_SCAN_MAX)


def renew(context: Context, grant: Grant, lease: Lease) -> Grant:
    """Hold units by another lease of the same token, as `leases.renewed` or `leases.extended` made it."""
    assert grant.state == HELD, grant
    assert grant.lease.token == lease.token, grant
    return context.rows(GRANTS).put(msgspec.structs.replace(grant, lease=lease))


def extend_lease(view: View, grant: Grant, seconds: int) -> Lease:
    """The grant's lease with `seconds` from now on, for `renew`."""
    return leases.extended(view, grant.lease, seconds)


def release(context: Context, grant_id: str) -> None:
    """Give units back, if the grant still holds them."""
    grant = context.rows(GRANTS).get(grant_id)
    if grant is not None and grant.state == HELD:
        end(context, grant, RELEASED if is_held(context, grant) else LAPSED, {})


def sweep_expired(context: Context, pool: Pool, units: int) -> None:
    """Do what the sweep has yet to do, as far as it is in the way of one who wants units and has nobody before it."""
    wait_queue.select_next(context, WAIT_QUEUE_KIND, pool.id)
    missing = units - spare_units(context, pool)
    lapsed = []
    for grant in _expired_grants(context, pool, EXPIRED_SCAN_MAX):
        if missing <= 0:
            break
        lapsed.append(grant)
        missing -= grant.units
    for grant in lapsed:
        end(context, grant, LAPSED, {})


# ---------------------------------------------------------------------- looking


def find(view: View, pool_id: str) -> Pool:
    """The pool of that id in the request's space. Raises NOT_FOUND."""
    pool = view.rows(POOLS).get(pool_id)
    if pool is None or pool.space != view.space:
        raise ApiError(NOT_FOUND, f"there is no pool {pool_id!r} in this space")
    return pool


def find_by_name(view: View, name: str) -> Pool | None:
    """The pool of that name in the request's space."""
    return view.rows(POOLS).find(BY_NAME, (view.space, name))


def require_within_total(pool: Pool, units: int) -> None:
    """Raises VALIDATION_FAILED for more units than the pool has in all."""
    if units > pool.units:
        raise ApiError(
            VALIDATION_FAILED, f"units: {units} are asked for, the pool {pool.name!r} has {pool.units} in all"
        )


def has_waiters(view: View, pool: Pool) -> bool:
    """Whether somebody waits for units, beside those for whom they are set aside."""
    return wait_queue.head(view, WAIT_QUEUE_KIND, pool.id, unsignalled=True) is not None


def waiter_count(view: View, pool: Pool) -> int:
    """How many stand in line, also those for whom units are set aside."""
    return (
        0
        if wait_queue.head(view, WAIT_QUEUE_KIND, pool.id) is None
        else wait_queue.length(view, WAIT_QUEUE_KIND, pool.id)
    )


def available(view: View, pool: Pool, lapsed_max: int) -> int:
    """Units that are neither held nor set aside by now. lapsed_max: as in `in_use`."""
    aside = (
        0
        if wait_queue.head(view, WAIT_QUEUE_KIND, pool.id) is None
        else wait_queue.reserved_units(view, WAIT_QUEUE_KIND, pool.id)
    )
    return max(0, pool.units - in_use(view, pool, lapsed_max) - aside)


def in_use(view: View, pool: Pool, lapsed_max: int) -> int:
    """Units that live grants hold. lapsed_max: of how many that lapsed and are not swept yet notice is taken."""
    lapsed = sum(grant.units for grant in _expired_grants(view, pool, lapsed_max))
    return view.rows(GRANTS).total(IN_USE, pool.id) - lapsed


def live_grants(view: View, pool: Pool) -> Iterator[Grant]:
    """The live grants, the one that ends first at the head."""
    return view.rows(GRANTS).ordered(BY_DEADLINE, pool.id, after=(view.lease_now_ms + 1,))


def live_grant_count(view: View, pool: Pool) -> int:
    """How many live grants there are."""
    return view.rows(GRANTS).count(BY_DEADLINE, pool.id, after=(view.lease_now_ms + 1,))


def is_held(view: View, grant: Grant) -> bool:
    """Whether the grant still holds its units."""
    return grant.state == HELD and leases.live(view, grant.lease)


def _expired_grants(view: View, pool: Pool, count_max: int) -> Iterator[Grant]:
    grants = view.rows(GRANTS).ordered(BY_DEADLINE, pool.id)
    return islice(takewhile(lambda grant: not leases.live(view, grant.lease), grants), count_max)
