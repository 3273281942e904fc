"""Hold records and their transitions.

    WAITING --> READY --> HELD --> SETTLED
       |          |        |          ^
       v          v        v          |
       CANCELLED <+     EXPIRED ------+

A hold takes all of its resources in one step, or none. One that need not wait starts as HELD. One that has waited is
READY until its client fetches it. If the client is dead, everything is given back and nothing is charged.
Meanwhile `leasing.waiter_probes` detects the other dead waiters.

A waiting hold checks its needs in order, and waits in the queue of the first one that is short. It leaves the queues of
later needs, so a tenant's exhausted key does not block a shared quota. It keeps its position in the queues of earlier
needs, so newer requests cannot take what it has already waited for. Its sequence numbers are drawn at its arrival, so
all queues order holds alike, and holds cannot wait for each other in a cycle.

The resources only wake a hold (`wait_queue.wake_hold`). It moves in a due item, which bounds the work of one operation
and keeps the primitives from calling each other recursively.

An EXPIRED or SETTLED hold outlives a purge of its run, because its client may still settle it. An EXPIRED one with a
label is kept as long as its reservations, so that any client can find and settle it.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import islice

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.idempotency import state as idempotency
from runstate_statemachine.leasing import leases, wait_queue, waiter_probes
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.leasing.wait_queue import WAITERS, Waiter
from runstate_statemachine.primitives.budgets import reservations, spending
from runstate_statemachine.primitives.holds import resources
from runstate_statemachine.primitives.holds.resources import BUDGET, POOL, QUOTA, Need, Shortage
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.queues import resources as task_resources
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import ApiError
from runstate_statemachine.schema.log_entry import Idempotency
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Ordered, Table
from runstate_statemachine.tenancy import agent_limit
from runstate_statemachine.tenancy.spaces import effective_retention_ms

WAITING = "WAITING"
READY = "READY"
HELD = "HELD"
SETTLED = "SETTLED"
EXPIRED = "EXPIRED"
CANCELLED = "CANCELLED"

READY_MS = pools.SIGNAL_MS  # lease time that a client has to fetch its hold
RETENTION_MS = {SETTLED: 5 * 60_000, CANCELLED: 60_000, EXPIRED: 3_600_000}  # lease time, by final state
CHANGES_MAX = 512  # record changes per step of a purge

event_types(hold_expired="the lease of a hold expired before it was settled; `charged` says whether it costs money")


class Hold(Record, frozen=True):
    """Resources that a client waits for, holds, or recently held.

    Attributes:
        since_ms: The wall time of the request.
        due_ms: The lease time at which the wait times out or, in a final state, the record is purged.
        keyed: The idempotency key and fingerprint of the request, until the client has fetched the hold.
        waiter_ids: The hold's waiters, in the order of `needs`. The last one is for the resource that is short.
        wake_at_ms: The wall time at which a waiting hold checks its needs again.
        probed: How many needs of a READY hold have had their wait queue probed.
        lease: Set from READY on. Its `since_ms` is when the resources were taken.
        returned: The digest of the settlement, used to recognize a retry.
        run_purged: The hold has outlived its run.
        tentative: A refusal by a budget's key is not recorded.
        task_id: That of its waiters.
        label: The name by which other clients find it.
        note: What its client has left for them.
    """

    id: str
    space: str
    scope_id: str
    holder: str
    session: str
    lease_seconds: int
    needs: tuple[Need, ...]
    charge_on_expiry: bool
    since_ms: int
    due_ms: int
    model: str | UnsetType = UNSET
    state: str = WAITING
    keyed: Idempotency | None = None
    waiter_ids: tuple[str, ...] = ()
    wake_at_ms: int | None = None
    probed: int = 0
    lease: Lease | None = None
    returned: bytes = b""
    run_purged: bool | UnsetType = UNSET
    tentative: bool | UnsetType = UNSET
    task_id: str | UnsetType = UNSET
    label: str | UnsetType = UNSET
    note: str | UnsetType = UNSET

    def taken(self, kind: str) -> tuple[str, ...]:
        """Return the IDs of the grants (POOL) or reservations (BUDGET)."""
        return tuple([need.taken_id for need in self.needs if need.kind == kind])


@dataclass(frozen=True, slots=True)
class Usage:
    """What the client used. The maps are keyed by resource ID. A resource that is not listed was used in full."""

    amounts: Mapping[str, int]
    cooldowns_ms: Mapping[str, int] = field(default_factory=dict)
    report: spending.Report = spending.NO_REPORT


def nothing_used(hold: Hold) -> Usage:
    return Usage({need.resource_id: 0 for need in hold.needs})


# ---------------------------------------------------------------------- waiting


def first_shortage(context: Context, hold: Hold) -> Shortage | None:
    """Return the first need that is short, or None. Raises ApiError if the hold cannot be granted by waiting."""
    runs.require_active(context, hold.scope_id)
    for need in hold.needs:
        resources.require_possible(context, need, None if hold.tentative else hold.scope_id)
    for need in hold.needs:
        if (found := resources.shortage(context, need)) is not None:
            return found
    if any(need.kind == POOL for need in hold.needs):
        agent_limit.require_capacity(context, hold.holder, hold.session)
    return None


def wait_for(context: Context, hold: Hold, shortage: Shortage) -> Hold:
    """Make a hold wait for the need that is short, and leave the queues of its later needs."""
    need, waiter_id = shortage.need, wait_queue.id_of(shortage.need.place)
    if hold.waiter_ids[-1:] == (waiter_id,):
        return hold
    kept = tuple([id_ for id_ in hold.waiter_ids if id_ < waiter_id])
    context.rows(HOLDS).put(replace(hold, waiter_ids=(*kept, waiter_id)))
    if waiter_id not in hold.waiter_ids:
        wait_queue.insert(context, _waiter(hold, need, shortage.queue_id))
    _notify(context, _leave(context, [id_ for id_ in hold.waiter_ids if id_ > waiter_id]))
    _notify(context, [context.rows(WAITERS)[waiter_id]])
    return context.rows(HOLDS)[hold.id]


def advance(context: Context, hold: Hold) -> Hold:
    """Grant a waiting hold, move it to another queue, or cancel it if its wait is over."""
    assert hold.state == WAITING, hold
    if hold.wake_at_ms is not None:
        hold = context.rows(HOLDS).put(replace(hold, wake_at_ms=None))
    if any(wait_queue.find(context, id_) is None for id_ in hold.waiter_ids):
        return cancel(context, hold)
    try:
        shortage = first_shortage(context, hold)
    except ApiError as error:  # the client gets this error when it asks for the hold
        if error.record is not None:
            error.record(context)
        return cancel(context, hold)
    if shortage is None:
        return grant(context, hold, READY)
    hold = wait_for(context, hold, shortage)
    if hold.wake_at_ms is not None:  # its own move woke it, and a due item must not be due again at once
        hold = context.rows(HOLDS).put(replace(hold, wake_at_ms=context.wall_now_ms + 1))
    return hold


def _waiter(hold: Hold, need: Need, queue_id: str) -> Waiter:
    return Waiter(
        id=wait_queue.id_of(need.place),
        space=hold.space,
        kind=need.kind,
        line=queue_id,
        scope_id=hold.scope_id,
        holder=hold.holder,
        session=hold.session,
        units=need.units,
        lease_seconds=hold.lease_seconds,
        place=need.place,
        since_ms=hold.since_ms,
        state=wait_queue.WAITING,
        due_ms=hold.due_ms,
        hold_id=hold.id,
        task_id=hold.task_id,
    )


def _on_waiter_changed(context: Context, waiter: Waiter) -> None:
    hold = context.rows(HOLDS).get(waiter.hold_id)
    if hold is None or hold.state != WAITING or hold.wake_at_ms == context.wall_now_ms:
        return
    if waiter.id == hold.waiter_ids[-1] or waiter.id not in context.rows(WAITERS):
        context.rows(HOLDS).put(replace(hold, wake_at_ms=context.wall_now_ms))


def _leave(context: Context, waiter_ids: list[str]) -> list[Waiter]:
    """Remove waiters without an event, and return them."""
    waiters = [context.rows(WAITERS)[id_] for id_ in waiter_ids]
    for waiter in waiters:
        wait_queue.serve(context, waiter)
    return waiters


def _notify(context: Context, waiters: list[Waiter]) -> None:
    """Let the resources of these waiters serve or wake the head of their queues."""
    for waiter in waiters:
        wait_queue.KINDS[waiter.kind].moved(context, waiter.line)


# ---------------------------------------------------------------------- transitions


def grant(context: Context, hold: Hold, state: str) -> Hold:
    """Take all resources. `first_shortage` must have returned None. `state` is READY after a wait, or else HELD."""
    first_ms = READY_MS if state == READY else None
    lease = leases.grant(context, hold.id, 1, hold.holder, hold.session, hold.lease_seconds, first_ms)
    left = _leave(context, list(hold.waiter_ids))
    needs = [
        resources.take(context, need, hold.scope_id, lease, charge=hold.charge_on_expiry, model=hold.model)
        for need in hold.needs
    ]
    hold = context.rows(HOLDS).put(replace(hold, state=state, needs=tuple(needs), lease=lease, waiter_ids=()))
    _notify(context, left)
    return hold


def fetch(context: Context, hold: Hold) -> Hold:
    """Start the full lease of a READY hold, whose token the client receives now."""
    assert hold.state == READY, hold
    assert hold.lease is not None, hold
    lease = leases.extended(context, hold.lease, hold.lease_seconds)
    return renew(context, replace(hold, state=HELD, keyed=None), lease)


def renew(context: Context, hold: Hold, lease: Lease) -> Hold:
    """Replace the lease of a hold, and extend its grants to match."""
    task_resources.renew(context, hold.taken(POOL), lease.seconds)
    return context.rows(HOLDS).put(replace(hold, lease=lease))


def label(context: Context, hold: Hold, name: str, note: str) -> Hold:
    """Let other clients find a HELD or EXPIRED hold."""
    assert hold.state in (HELD, EXPIRED), hold
    labelled = replace(hold, label=name, note=note)
    return _end(context, labelled, EXPIRED) if hold.state == EXPIRED else context.rows(HOLDS).put(labelled)


def settle(context: Context, hold: Hold, usage: Usage, returned: bytes) -> Hold:
    """Record what a HELD or EXPIRED hold used, and free the rest."""
    assert hold.state in (HELD, EXPIRED), hold
    assert hold.lease is not None, hold
    for need in hold.needs:
        amount = usage.amounts.get(need.resource_id, need.amount)
        if need.kind == QUOTA:
            cooldown_ms = usage.cooldowns_ms.get(need.resource_id, 0)
            resources.settle_quota(context, need, amount, cooldown_ms, hold.scope_id, hold.lease)
        elif need.kind == BUDGET:
            resources.settle_budget(context, need, amount, usage.report)
        else:
            pools.release(context, need.taken_id)
    return _end(context, replace(hold, returned=returned), SETTLED)


def cancel(context: Context, hold: Hold) -> Hold:
    """End a hold that its client never received. A retry of the request starts over."""
    assert hold.state in (WAITING, READY), hold
    cancelled = _end(context, hold, CANCELLED)
    if hold.keyed is not None:
        idempotency.drop(context, hold.keyed[0])
    for waiter_id in hold.waiter_ids:
        if (waiter := context.rows(WAITERS).get(waiter_id)) is not None:
            wait_queue.leave(context, waiter)
    if hold.lease is not None:
        for need in hold.needs:
            if need.kind == QUOTA:
                resources.settle_quota(context, need, 0, 0, hold.scope_id, hold.lease)
            resources.expire(context, need, used=False)
    return cancelled


def _expire(context: Context, hold: Hold) -> None:
    """End a hold whose lease has expired. Its quota units stay consumed, because the client may have used them."""
    charged = hold.charge_on_expiry and bool(hold.taken(BUDGET))
    context.emit("hold.expired", ("hold", hold.id), hold.scope_id, holder=hold.holder, charged=charged)
    for need in hold.needs:
        resources.expire(context, need, used=True)
    _end(context, hold, EXPIRED)


def _end(context: Context, hold: Hold, state: str) -> Hold:
    retention_ms = RETENTION_MS[state]
    if state == EXPIRED and hold.label is not UNSET:
        retention_ms = effective_retention_ms(context, reservations.ENDED_RETENTION_MS)
    due_ms = context.lease_now_ms + retention_ms
    ended = replace(hold, state=state, due_ms=due_ms, keyed=None, waiter_ids=(), wake_at_ms=None)
    return context.rows(HOLDS).put(ended)


def _deadline_ms(hold: Hold) -> int:
    return hold.lease.deadline_ms if hold.lease is not None and hold.state in (READY, HELD) else hold.due_ms


def _on_deadline(context: Context, hold: Hold) -> None:
    if hold.state in (WAITING, READY):
        cancel(context, hold)
    elif hold.state == HELD:
        _expire(context, hold)
    else:
        context.rows(HOLDS).delete(hold.id)


def _on_wake(context: Context, hold: Hold) -> None:
    advance(context, hold)


def _probe_at_ms(hold: Hold) -> int | None:
    if hold.lease is None or hold.probed == len(hold.needs):
        return None
    return hold.lease.deadline_ms - READY_MS // 2 + hold.probed  # one queue per item bounds the work


def _probe(context: Context, hold: Hold) -> None:
    """Probe the clients that wait behind a hold which has not been fetched, because they may be dead too."""
    context.rows(HOLDS).put(replace(hold, probed=hold.probed + 1))
    need = hold.needs[hold.probed]
    queue_id = resources.queue_of_taken(context, need)
    if wait_queue.length(context, need.kind, queue_id):
        waiter_probes.start(context, need.kind, queue_id, READY_MS // 2 - hold.probed)


def find(view: View, hold_id: str) -> Hold | None:
    """Return the hold with this ID in the request's space, or None."""
    hold = view.rows(HOLDS).get(hold_id)
    return hold if hold is not None and hold.space == view.space else None


# ---------------------------------------------------------------------- table

IN_RUN: Ordered[Hold] = Ordered(group=lambda h: None if h.run_purged else h.scope_id, order=lambda h: h.id)
WITHOUT_RUN: Ordered[Hold] = Ordered(
    group=lambda h: h.space if h.run_purged else None, order=lambda h: h.id, states=(EXPIRED, SETTLED)
)
HELD_IN_RUN: Ordered[Hold] = Ordered(group=lambda h: h.scope_id, order=lambda h: h.id, states=(HELD,), fixed=True)
BY_LABEL: Ordered[Hold] = Ordered(
    group=lambda h: (h.space, h.label) if h.label else None, order=lambda h: h.id, states=(HELD, EXPIRED)
)


def _weight(hold: Hold) -> int:
    needs = sum(192 + len(need.name) + len(need.key or "") for need in hold.needs)
    return 768 + needs + len(hold.label or "") + len(hold.note or "")


HOLDS = Table(
    "holds",
    Hold,
    key=lambda h: h.id,
    space=lambda h: h.space,
    weight=_weight,
    indexes=(IN_RUN, WITHOUT_RUN, HELD_IN_RUN, BY_LABEL),
    settled=lambda h: h.state in RETENTION_MS,
    due=(
        Due("holds.deadline", "lease", at=_deadline_ms, run=_on_deadline, lazy=True),
        Due("holds.probe", "lease", at=_probe_at_ms, run=_probe, states=(READY,)),
        # In wall time, because that sweep runs last: a hold that either sweep wakes moves in the same entry.
        Due("holds.wake", "wall", at=lambda h: h.wake_at_ms, run=_on_wake, states=(WAITING,)),
    ),
)


def _remove(context: Context, scope_id: str, budget: int) -> int:
    """Delete or detach the holds of a purged run. Runs are purged by wall time, so some holds may still be open."""
    kept = (EXPIRED, SETTLED) if context.feature_level >= 3 else ()
    rows, begun = context.rows(HOLDS), len(context.store.changes)
    found = [hold.id for hold in islice(rows.ordered(IN_RUN, scope_id), budget)]
    for hold_id in found:
        if len(context.store.changes) - begun > CHANGES_MAX:
            return budget
        while (hold := rows.get(hold_id)) is not None and hold.state not in kept:
            _on_deadline(context, hold)
        if hold is not None:
            rows.put(replace(hold, run_purged=True))
    return len(found)


wait_queue.HOLD_OBSERVERS.append(_on_waiter_changed)
cleanup_hooks.register_run("holds", remove=_remove, in_use=cleanup_hooks.has_any(HOLDS, HELD_IN_RUN))
cleanup_hooks.register_space("holds", cleanup_hooks.delete_step(HOLDS, WITHOUT_RUN))
