"""Pools (`permits` in the API) and grants: records, transitions, and the functions that other primitives call.

Units are in use exactly as long as a live grant holds them; the sum is derived from the grants. Units in use plus units
reserved for signalled waiters never exceed the pool's total, unless the total was lowered. In that case nothing is
granted until usage fits again.

Each pool has a FIFO wait queue, which new requests never overtake. Units freed by a release, an expiry or a higher
total are reserved for waiters in the same log entry, in order, until the next waiter's request does not fit. Small
requests therefore cannot starve a large one. A waiter that does not take its units within SIGNAL_MS loses them and its
position. Meanwhile `leasing.waiter_probes` detects the other dead waiters.

An expired grant holds no units, even before the sweep ends it. One operation examines a bounded number of such grants
and counts the rest as held, so the pool never grants too much.

Other primitives hold units through `take`, `renew` and `release`.
"""

from collections.abc import Iterator
from itertools import islice, takewhile
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.leasing import keyed, leases, wait_queue, waiter_probes
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.leasing.wait_queue import Waiter
from runstate_statemachine.schema.errors import NOT_FOUND, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import AgentLeases, Due, Ordered, Sum, Table, Topic, Unique
from runstate_statemachine.tenancy import agent_limit

HELD = "HELD"
RELEASED = "RELEASED"
LAPSED = "LAPSED"
END_EVENTS = {RELEASED: "grant.released", LAPSED: "grant.lapsed"}  # event type by final state
ACQUIRED = "ACQUIRED"  # outcome of a waiter that received its units

WAIT_QUEUE_KIND = "permits"  # stored in waiter records; each wait queue has the ID of its pool
SIGNAL_MS = 10_000  # lease time that a signalled waiter has to take its units
RETENTION_MS = 5 * 60_000  # lease time for which an ended grant is kept
CANCEL_BATCH_MAX = 64  # waiters cancelled per batch
CHANGES_MAX = 512  # record changes per step; a scheduled action does the rest

event_types(
    permit_created="a pool was created",
    permit_resized="a pool was resized; `previousUnits` is its previous total",
    permit_waiter_signaled="units of a pool were reserved for the next waiter",
    grant_acquired="a client acquired units of a pool; `waiterId` is set if it waited",
    grant_released="a holder released its units of a pool",
    grant_lapsed="a lease on units of a pool expired because the holder did not renew it in time",
)


class Pool(Record, frozen=True):
    """A counting semaphore in a space.

    Attributes:
        units: The total number of units.
        generation: The generation of the latest grant, or of any deleted key if that is higher.
        turn_at_ms: Lease time at which `signal_waiters` resumes unfinished work, or None.
        key, key_update: See `leasing.keyed`.
    """

    id: str
    space: str
    name: str
    units: int
    generation: int = 0
    turn_at_ms: int | None = None
    key: keyed.KeyOf | UnsetType = UNSET
    key_update: keyed.KeyUpdate | UnsetType = UNSET


class Grant(Record, frozen=True):
    """Units that a client holds, or recently held.

    Attributes:
        state: HELD, or how the grant ended (LAPSED means that the lease expired).
        waiter: ID of the waiter that received the grant, or "" if the holder did not wait.
        returned: Digest of the observation passed with the release, used to recognize a retry.
        forget_at_ms: Lease time at which an ended grant is purged.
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


# ---------------------------------------------------------------------- transitions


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
    """Grant units to a holder. Every grant starts here. `waiter` is the signalled waiter that takes them, if any."""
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
    """End a grant and offer its units to the waiters. Every grant ends here.

    Args:
        state: RELEASED or LAPSED.
        facts: Additional event data.
        returned: Digest of the observation passed with a release.
    """
    assert grant.state == HELD, grant
    ended = msgspec.structs.replace(
        grant, state=state, returned=returned, forget_at_ms=context.lease_now_ms + RETENTION_MS
    )
    context.rows(GRANTS).put(ended)
    _emit(context, END_EVENTS[state], ended, facts)
    signal_waiters(context, grant.pool_id)


def resize(context: Context, pool: Pool, units: int) -> Pool:
    """Change the pool's total. Holders keep their units. Waiters that need more than the new total are cancelled."""
    resized = context.rows(POOLS).put(msgspec.structs.replace(pool, units=units))
    context.emit("permit.resized", ("permit", pool.id), name=pool.name, units=units, previousUnits=pool.units)
    signal_waiters(context, pool.id)
    _update_keys(context, resized, "")
    return resized


def signal_waiters(context: Context, pool_id: str) -> None:
    """Reserve free units for waiters in FIFO order. No other function signals a pool's waiters.

    A lowered total is applied first: waiters that need more than the total are cancelled, and reservations that no
    longer fit are withdrawn, last waiter first. After CHANGES_MAX record changes, a scheduled action continues the
    work.
    """
    pool = context.rows(POOLS)[pool_id]
    changes = context.store.changes
    until, batch = len(changes) + context.step_size(CHANGES_MAX), context.step_size(CANCEL_BATCH_MAX)
    while len(changes) < until:
        if wait_queue.give_up_above(context, WAIT_QUEUE_KIND, pool_id, pool.units, batch) == batch:
            continue
        left = spare_units(context, pool)
        if left < 0 and wait_queue.reserved_units(context, WAIT_QUEUE_KIND, pool_id):
            wait_queue.withdraw(context, WAIT_QUEUE_KIND, pool_id)
            continue
        waiter = wait_queue.select_next(context, WAIT_QUEUE_KIND, pool_id, unsignalled=True) if left > 0 else None
        if waiter is None or waiter.units > left:
            return
        if waiter.hold_id is not UNSET:
            wait_queue.wake_hold(context, waiter)
            return
        wait_queue.signal(context, waiter, SIGNAL_MS)
        facts = {"name": pool.name, "waiterId": waiter.id, "units": waiter.units, "holder": waiter.holder}
        context.emit("permit.waiter-signaled", ("permit", pool_id), waiter.scope_id, **facts)
    context.rows(POOLS).put(msgspec.structs.replace(pool, turn_at_ms=context.lease_now_ms + 1))


def spare_units(view: View, pool: Pool) -> int:
    """Return the units that are neither held nor reserved. Negative if the total was lowered below usage.

    Expired grants count as held until they are swept.
    """
    return (
        pool.units
        - view.rows(GRANTS).total(IN_USE, pool.id)
        - wait_queue.reserved_units(view, WAIT_QUEUE_KIND, pool.id)
    )


def topics(pool_id: str) -> tuple[Topic, ...]:
    """Return the topics that are notified when units may have been freed or the wait queue has changed."""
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
    """Handle a grant's deadline: expire its lease, or purge the grant if it has ended."""
    if grant.state == HELD:
        end(context, grant, LAPSED, {})
    else:
        context.rows(GRANTS).delete(grant.id)


# ---------------------------------------------------------------------- keys


def for_key(context: Context, pool: Pool, key: str | None) -> Pool:
    """Return the record that counts a key's usage, and create it if necessary. Without a key, return the pool."""
    if key is None:
        return pool
    found = keyed.find(context, POOLS, pool.id, key)
    if found is not None:
        return _resize_key(context, found, pool.units)  # an update may not have reached it yet
    return context.rows(POOLS).put(unused_key(context, pool, key, context.new_id("prm")))


def unused_key(view: View, pool: Pool, key: str, id_: str) -> Pool:
    """Return a record for a key that has no usage, without storing it."""
    return Pool(id_, pool.space, units=pool.units, generation=pool.generation, **keyed.new_fields(view, pool, key))


def _resize_key(context: Context, pool: Pool, units: int) -> Pool:
    if pool.units != units:
        context.rows(POOLS).put(msgspec.structs.replace(pool, units=units))
        signal_waiters(context, pool.id)
    return context.rows(POOLS)[pool.id]


def _update_keys(context: Context, pool: Pool, after_id: str) -> None:
    keyed.update(context, POOLS, pool, after_id, lambda one: _resize_key(context, one, pool.units))


def _continue_update(context: Context, pool: Pool) -> None:
    assert pool.key_update is not UNSET, pool
    _update_keys(context, pool, pool.key_update.after_id)


def _delete_if_idle(context: Context, pool: Pool) -> None:
    """Delete an idle key. Its parent takes over its generation, so that the key's next grant has a higher one."""
    assert pool.key is not UNSET, pool
    if context.rows(GRANTS).total(IN_USE, pool.id) or wait_queue.size(context, WAIT_QUEUE_KIND, pool.id):
        keyed.keep(context, POOLS, pool)
        return
    rows = context.rows(POOLS)
    rows.delete(pool.id)
    parent = rows.get(pool.key.parent_id)
    if parent is not None and parent.generation < pool.generation:
        rows.put(msgspec.structs.replace(parent, generation=pool.generation))


# ---------------------------------------------------------------------- tables

BY_NAME: Unique[Pool] = Unique(by=lambda p: (p.space, p.name) if p.key is UNSET else None)
POOLS_IN_SPACE: Ordered[Pool] = Ordered(group=lambda p: p.space if p.key is UNSET else None, order=lambda p: p.id)
IN_NAME_ORDER: Ordered[Pool] = Ordered(group=POOLS_IN_SPACE.group, order=lambda p: p.name, fixed=True)

POOLS = Table(
    "permits",
    Pool,
    key=lambda p: p.id,
    space=lambda p: p.space,
    weight=lambda p: 512 + len(p.name),
    indexes=(BY_NAME, POOLS_IN_SPACE, IN_NAME_ORDER, *keyed.INDEXES),
    due=(
        Due("permits.turn", "lease", at=lambda p: p.turn_at_ms, run=_resume_signalling),
        Due("permits.idle-key", "wall", at=keyed.check_at, run=_delete_if_idle),
        Due("permits.update-keys", "wall", at=keyed.update_at, run=_continue_update),
    ),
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
    """Delete the grants of a purged run. Runs are purged by wall time, so some leases may still be live."""
    rows, initial = context.rows(GRANTS), len(context.store.changes)
    found = list(islice(rows.ordered(GRANTS_IN_RUN, scope_id), budget))
    for grant in found:
        if len(context.store.changes) - initial > CHANGES_MAX:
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
    describe=lambda view, queue_id: {"permitId": queue_id, "name": view.rows(POOLS)[queue_id].name},
    parent=lambda view, queue_id: keyed.parent_of(view.rows(POOLS)[queue_id]),
)
cleanup_hooks.register_run("grants", remove=_remove, in_use=cleanup_hooks.has_any(GRANTS, HELD_IN_RUN))
cleanup_hooks.register_space("permits", cleanup_hooks.delete_step(POOLS, POOLS_IN_SPACE))
cleanup_hooks.register_space("permits.keys", cleanup_hooks.delete_step(POOLS, keyed.IN_SPACE))


EXPIRED_SCAN_MAX = 256  # expired but unswept grants that one operation examines

# ---------------------------------------------------------------------- holding units


def take(
    context: Context, pool: Pool, units: int, scope_id: str, holder: str, session: str, seconds: int
) -> Grant | None:
    """Grant units for `seconds`, or return None if too few are free or the pool has waiters.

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
    """Return how many units `take` could grant now, which is 0 while the pool has waiters."""
    return 0 if has_waiters(view, pool) else available(view, pool, EXPIRED_SCAN_MAX)


def renew(context: Context, grant: Grant, lease: Lease) -> Grant:
    """Replace a grant's lease with a renewed or extended lease that has the same token."""
    assert grant.state == HELD, grant
    assert grant.lease.token == lease.token, grant
    return context.rows(GRANTS).put(msgspec.structs.replace(grant, lease=lease))


def extend_lease(view: View, grant: Grant, seconds: int) -> Lease:
    """Return the grant's lease extended to `seconds` from now, to be passed to `renew`."""
    return leases.extended(view, grant.lease, seconds)


def release(context: Context, grant_id: str) -> None:
    """Release a grant, unless it has already ended."""
    grant = context.rows(GRANTS).get(grant_id)
    if grant is not None and grant.state == HELD:
        end(context, grant, RELEASED if is_held(context, grant) else LAPSED, {})


def sweep_expired(context: Context, pool: Pool, units: int) -> None:
    """Remove ended waiters from the head of the wait queue, and end expired grants until `units` are free.

    This does ahead of the sweep what a request with no waiter before it needs.
    """
    wait_queue.select_next(context, WAIT_QUEUE_KIND, pool.id)
    missing = units - spare_units(context, pool)
    expired = []
    for grant in _expired_grants(context, pool, EXPIRED_SCAN_MAX):
        if missing <= 0:
            break
        expired.append(grant)
        missing -= grant.units
    for grant in expired:
        end(context, grant, LAPSED, {})


# ---------------------------------------------------------------------- lookups


def find(view: View, pool_id: str) -> Pool:
    """Return the pool with this ID in the request's space. Raises NOT_FOUND."""
    pool = view.rows(POOLS).get(pool_id)
    if pool is None or pool.space != view.space:
        raise ApiError(NOT_FOUND, f"there is no pool {pool_id!r} in this space")
    return pool


def find_by_name(view: View, name: str) -> Pool | None:
    """Return the pool with this name in the request's space, or None."""
    return view.rows(POOLS).find(BY_NAME, (view.space, name))


def require_within_total(pool: Pool, units: int) -> None:
    """Raise VALIDATION_FAILED if `units` exceeds the pool's total."""
    if units > pool.units:
        raise ApiError(
            VALIDATION_FAILED, f"units: must be at most {pool.units}, the size of pool {pool.name!r}, not {units}"
        )


def has_waiters(view: View, pool: Pool) -> bool:
    """Return whether the pool has a waiter that has not been signalled yet."""
    return wait_queue.head(view, WAIT_QUEUE_KIND, pool.id, unsignalled=True) is not None


def waiter_count(view: View, pool: Pool) -> int:
    """Return the number of waiters, including signalled ones."""
    return (
        0
        if wait_queue.head(view, WAIT_QUEUE_KIND, pool.id) is None
        else wait_queue.length(view, WAIT_QUEUE_KIND, pool.id)
    )


def available(view: View, pool: Pool, expired_max: int) -> int:
    """Return the units that are neither held by live grants nor reserved. See `in_use` for `expired_max`."""
    reserved = (
        0
        if wait_queue.head(view, WAIT_QUEUE_KIND, pool.id) is None
        else wait_queue.reserved_units(view, WAIT_QUEUE_KIND, pool.id)
    )
    return max(0, pool.units - in_use(view, pool, expired_max) - reserved)


def in_use(view: View, pool: Pool, expired_max: int) -> int:
    """Return the units held by live grants. Expired grants beyond the first `expired_max` count as live."""
    expired = sum(grant.units for grant in _expired_grants(view, pool, expired_max))
    return view.rows(GRANTS).total(IN_USE, pool.id) - expired


def live_grants(view: View, pool: Pool) -> Iterator[Grant]:
    """Iterate over the live grants, earliest expiry first."""
    return view.rows(GRANTS).ordered(BY_DEADLINE, pool.id, after=(view.lease_now_ms + 1,))


def live_grant_count(view: View, pool: Pool) -> int:
    return view.rows(GRANTS).count(BY_DEADLINE, pool.id, after=(view.lease_now_ms + 1,))


def is_held(view: View, grant: Grant) -> bool:
    """Return whether the grant is held under a live lease."""
    return grant.state == HELD and leases.live(view, grant.lease)


def _expired_grants(view: View, pool: Pool, count_max: int) -> Iterator[Grant]:
    grants = view.rows(GRANTS).ordered(BY_DEADLINE, pool.id)
    for grant in islice(takewhile(lambda grant: not leases.live(view, grant.lease), grants), view.step_size(count_max)):
        view.examine()
        yield grant
