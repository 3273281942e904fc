"""Claim records, and the transitions that start, end and transfer ownership of a key in a run.

A key has at most one live lease. Its generation is a fencing number for external systems: it increases with every owner
and is never reused within the run.

A key that has had no owner for RETENTION_MS is purged, and its generation raises the run's generation floor. The first
owner of a key starts above that floor, so it has generation 1 only in a run that has purged no key.

Each key has a FIFO wait queue. When a claim is released, expires or is revoked, the first waiter becomes the owner in
the same log entry. It must fetch its token (`claims.take`) within TAKE_TIMEOUT_MS, or the key passes to the next
waiter. Meanwhile `leasing.waiter_probes` detects the other dead waiters, so that they add no further delay.
"""

from typing import Any

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.leasing import leases, wait_queue, waiter_probes
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.leasing.wait_queue import Waiter
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import AgentLeases, Due, Ordered, Table

HELD = "HELD"
RELEASED = "RELEASED"
LAPSED = "LAPSED"
REVOKED = "REVOKED"
END_EVENTS = {RELEASED: "claim.released", LAPSED: "claim.lapsed", REVOKED: "claim.revoked"}  # event type by final state

WAIT_QUEUE_KIND = "claims"  # stored in waiter records
TAKE_TIMEOUT_MS = 5_000  # lease time that a waiter has to fetch its token
RETENTION_MS = 5 * 60_000  # lease time after which a key without an owner is purged

event_types(
    claim_acquired="a client acquired a claim; `previousHolder` is the previous owner, `previousEnd` is how that "
    "ownership ended, and `waiterId` is set if the client waited",
    claim_released="the owner released its claim",
    claim_lapsed="a claim's lease expired because the owner did not renew it in time",
    claim_revoked="an administrator revoked a claim",
)


class Claim(Record, frozen=True):
    """A key that has an owner, or recently had one.

    Attributes:
        state: HELD, or how the last ownership ended (LAPSED means that the lease expired).
        lease: The lease of the current or last owner.
        observation: JSON passed with the last release, or None for null.
        waiter: ID of the waiter that became the owner, or "" if the owner did not wait.
        forget_at_ms: Lease time at which a key without an owner is purged.
    """

    space: str
    scope_id: str
    key: str
    id: str
    state: str
    lease: Lease
    observation: bytes | None = None
    waiter: str = ""
    forget_at_ms: int = 0


# ---------------------------------------------------------------------- transitions


def begin(
    context: Context, scope_id: str, key: str, lease: Lease, previous: Claim | None, waiter: Waiter | None = None
) -> Claim:
    """Make the lease's holder the owner of a free key. Every ownership starts here.

    `previous` is the key's existing record, if any. `waiter` is given if the new owner comes from the wait queue.
    """
    facts: dict[str, Any] = {}
    if previous is not None:
        assert previous.state != HELD, previous
        assert previous.lease.generation < lease.generation, previous
        facts = {"previousHolder": previous.lease.holder, "previousEnd": previous.state}
    if waiter is not None:
        facts["waiterId"] = waiter.id
    claim = Claim(
        context.space,
        scope_id,
        key,
        context.new_id("clm") if previous is None else previous.id,
        HELD,
        lease,
        None if previous is None else previous.observation,
        "" if waiter is None else waiter.id,
    )
    context.rows(CLAIMS).put(claim)
    _emit(context, "claim.acquired", claim, facts)
    return claim


def end(context: Context, claim: Claim, state: str, facts: dict[str, Any], observation: bytes | None = None) -> Claim:
    """End the current ownership and grant the key to the next waiter. Every ownership ends here.

    Args:
        state: RELEASED, LAPSED or REVOKED.
        facts: Additional event data.
        observation: JSON passed with a release.

    Returns:
        The updated claim, which the next waiter may already own.
    """
    assert claim.state == HELD, claim
    unfetched = context.rows(wait_queue.WAITERS).get(claim.waiter) if claim.waiter else None
    if unfetched is not None:
        wait_queue.give_up(context, unfetched)
    ended = Claim(
        claim.space,
        claim.scope_id,
        claim.key,
        claim.id,
        state,
        claim.lease,
        observation if state == RELEASED else claim.observation,
        "",
        context.lease_now_ms + RETENTION_MS,
    )
    context.rows(CLAIMS).put(ended)
    _emit(context, END_EVENTS[state], ended, facts)
    return _grant_to_next_waiter(context, ended.scope_id, ended.key, ended) or ended


def expire_if_held(context: Context, claim: Claim) -> Claim:
    """End an ownership that the sweep has not expired yet. The caller has checked that the lease is not live."""
    return end(context, claim, LAPSED, {}) if claim.state == HELD else claim


def _grant_to_next_waiter(context: Context, scope_id: str, key: str, claim: Claim | None) -> Claim | None:
    """Grant a free key to the next waiter, or return None if there is none. `claim` is the key's record, if any."""
    waiter = wait_queue.select_next(context, WAIT_QUEUE_KIND, wait_queue_id(scope_id, key))
    if waiter is None:
        return None
    lease = leases.grant(
        context,
        scope_id,
        runs.first_generation(runs.find(context, scope_id)) if claim is None else claim.lease.generation + 1,
        waiter.holder,
        waiter.session,
        waiter.lease_seconds,
        first_ms=TAKE_TIMEOUT_MS,
    )
    wait_queue.signal(context, waiter, TAKE_TIMEOUT_MS)
    return begin(context, scope_id, key, lease, claim, waiter)


def _expire_or_purge(context: Context, claim: Claim) -> None:
    """Handle a claim's deadline: expire its lease, or purge the key if it has no owner."""
    if claim.state == HELD:
        end(context, claim, LAPSED, {})
    else:
        runs.raise_generation_floor(context, claim.scope_id, claim.lease.generation)
        context.rows(CLAIMS).delete((claim.scope_id, claim.key))


def _on_head_changed(context: Context, queue_id: str) -> None:
    scope_id, _, key = queue_id.partition("/")
    claim = context.rows(CLAIMS).get((scope_id, key))
    # An absent waiter can return after the key's record was purged.
    free = context.feature_level >= 2 if claim is None else claim.state != HELD
    if free:
        _grant_to_next_waiter(context, scope_id, key, claim)


def _emit(context: Context, type_: str, claim: Claim, facts: dict[str, Any]) -> None:
    lease = claim.lease
    fields = {"claimId": claim.id, "key": claim.key, "holder": lease.holder, "generation": lease.generation, **facts}
    context.emit_payload(type_, ("claim", claim.key), claim.scope_id, fields)


# ---------------------------------------------------------------------- lookups


def wait_queue_id(scope_id: str, key: str) -> str:
    """Return the ID of a key's wait queue. It is unambiguous because run IDs contain no slash."""
    return f"{scope_id}/{key}"


def key_of(queue_id: str) -> str:
    """Return the key that a wait queue belongs to."""
    return queue_id.partition("/")[2]


def is_owned(view: View, claim: Claim) -> bool:
    """Return whether the key is held under a live lease."""
    return claim.state == HELD and leases.live(view, claim.lease)


def find_by_token(view: View, key: str, token: str) -> Claim | None:
    """Return the claim on `key` in the run that the token names. Does not check that the token is current."""
    claim = view.rows(CLAIMS).get((leases.resource_of(token), key))
    return None if claim is None or not runs.is_visible(view, claim) else claim


# ---------------------------------------------------------------------- table

# Ordered by ID, so that new claims are appended.
IN_RUN: Ordered[Claim] = Ordered(group=lambda c: c.scope_id, order=lambda c: c.id, fixed=True)
HELD_IN_RUN: Ordered[Claim] = Ordered(group=lambda c: c.scope_id, order=lambda c: c.id, states=(HELD,), fixed=True)
HELD_BY: AgentLeases[Claim] = AgentLeases(by=lambda c: (c.space, c.lease.holder, c.lease.session), states=(HELD,))

CLAIMS = Table(
    "claims",
    Claim,
    key=lambda c: (c.scope_id, c.key),
    space=lambda c: c.space,
    weight=lambda c: 768 + len(c.key) + (0 if c.observation is None else len(c.observation)),
    size=lambda c: len(c.observation or b""),
    indexes=(IN_RUN, HELD_IN_RUN, HELD_BY),
    due=(
        Due(
            "claims.turn",
            "lease",
            at=lambda c: c.lease.deadline_ms if c.state == HELD else c.forget_at_ms,
            run=_expire_or_purge,
            lazy=True,
        ),
    ),
)


wait_queue.declare(
    WAIT_QUEUE_KIND,
    moved=_on_head_changed,
    describe=lambda _, queue_id: {"key": key_of(queue_id)},
    leased=True,
    check=waiter_probes.check,
)
cleanup_hooks.register_run(
    "claims", remove=cleanup_hooks.delete_step(CLAIMS, IN_RUN), in_use=cleanup_hooks.has_any(CLAIMS, HELD_IN_RUN)
)
