"""Who owns a key of a run: how ownership begins, ends and passes on. The calls are in `claims` and `owners`.

At most one live lease a key. The generation is the fencing number that an outside system compares: it rises by one with
every owner of the key for the life of the run and is never used again. A key that nobody has owned for FORGOTTEN_MS is
forgotten; its generation goes into the run's floor (`scopes.forget_generation`), above which the next owner starts. So
the first owner of a key has generation 1 in a run that has forgotten none, and a higher one than any forgotten one
otherwise.

Who waits for a key stands in its line. When the key comes free, by release, lapse or force, the first in line owns it
in that same entry, without anybody asking. Its token then has to be fetched within TAKE_MS (`claims.take`), else the
key passes on. `line_probes` finds the other dead waiters meanwhile, so that they add no further delay.
"""

from __future__ import annotations

from itertools import islice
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
END_EVENTS = {RELEASED: "claim.released", LAPSED: "claim.lapsed", REVOKED: "claim.revoked"}  # state to event

WAIT_QUEUE_KIND = "claims"  # the kind of the lines
TAKE_TIMEOUT_MS = 5_000  # lease time in which the next in line must fetch its token
RETENTION_MS = 5 * 60_000  # lease time after which a key that nobody owns is forgotten

event_types(
    claim_acquired="a key got an owner; previousHolder and previousEnd: whose it was before, and how that ended; "
    "waiterId: through which place in line, if any",
    claim_released="an owner handed its key back",
    claim_lapsed="an owner did not renew in time and lost its key",
    claim_revoked="an owner lost its key by force",
)


class Claim(Record, frozen=True):
    """A key that has, or lately had, an owner.

    state: HELD, or how the last ownership ended. lease: of the present or the last owner. observation: JSON that the
    last release left, None for null. waiter: the place in line through which the owner came, "" for none.
    forget_at_ms: lease time, of one that nobody owns.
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


# ---------------------------------------------------------------------- changes


def begin(
    context: Context, scope_id: str, key: str, lease: Lease, previous: Claim | None, waiter: Waiter | None = None
) -> Claim:
    """Make the lease's holder the owner of a key that nobody owns; the only place where an ownership begins.

    previous: the record of the key, if there is one. waiter: the place in line through which the owner comes.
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
    """End the present ownership and pass the key on; the only place where an ownership ends.

    state: how it ends. facts: what the event says besides. observation: of a release. Returns the claim as it is now,
    which the next in line may own.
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
    """End the ownership of a lease that has run out before the sweep came by, if it is one."""
    return end(context, claim, LAPSED, {}) if claim.state == HELD else claim


def _grant_to_next_waiter(context: Context, scope_id: str, key: str, claim: Claim | None) -> Claim | None:
    """Give an unowned key to the next waiter; return None if there is none. claim: the key's record, if it has one."""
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
    """What time does to a claim: a lease lapses, a key that nobody owns is forgotten."""
    if claim.state == HELD:
        end(context, claim, LAPSED, {})
    else:
        runs.raise_generation_floor(context, claim.scope_id, claim.lease.generation)
        context.rows(CLAIMS).delete((claim.scope_id, claim.key))


def _on_head_changed(context: Context, line: str) -> None:
    scope_id, _, key = line.partition("/")
    claim = context.rows(CLAIMS).get((scope_id, key))
    # From level 2, an absent waiter can return after the key's record was purged.
    free = context.feature_level >= 2 if claim is None else claim.state != HELD
    if free:
        _grant_to_next_waiter(context, scope_id, key, claim)


def _emit(context: Context, type_: str, claim: Claim, facts: dict[str, Any]) -> None:
    lease = claim.lease
    told = {"claimId": claim.id, "key": claim.key, "holder": lease.holder, "generation": lease.generation, **facts}
    context.emit_payload(type_, ("claim", claim.key), claim.scope_id, told)


# ---------------------------------------------------------------------- looking


def wait_queue_id(scope_id: str, key: str) -> str:
    """The line of those who wait for the key. No id of a scope has a slash in it."""
    return f"{scope_id}/{key}"


def key_of(line: str) -> str:
    """The key that those in the line wait for."""
    return line.partition("/")[2]


def is_owned(view: View, claim: Claim) -> bool:
    """Whether the key has an owner by now."""
    return claim.state == HELD and leases.live(view, claim.lease)


def find_by_token(view: View, key: str, token: str) -> Claim | None:
    """The claim that a token is for, if it is for this key; whether it is the current token is not yet said."""
    claim = view.rows(CLAIMS).get((leases.resource_of(token), key))
    return None if claim is None or claim.space != view.space else claim


# ---------------------------------------------------------------------- the table

# By id, so that what is new goes to the end.
IN_RUN: Ordered[Claim] = Ordered(group=lambda c: c.scope_id, order=lambda c: c.id, fixed=True)
HELD_IN_RUN: Ordered[Claim] = Ordered(group=lambda c: c.scope_id, order=lambda c: c.id, states=(HELD,), fixed=True)
HELD_BY: AgentLeases[Claim] = AgentLeases(by=lambda c: (c.space, c.lease.holder, c.lease.session), states=(HELD,))

CLAIMS = Table(
    "claims",
    Claim,
    key=lambda c: (c.scope_id, c.key),
    space=lambda c: c.space,
    weight=lambda c: 768 + len(c.key) + (0 if c.observation is None else len(c.observation)),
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


def _remove(context: Context, scope_id: str, budget: int) -> int:
    rows = context.rows(CLAIMS)
    found = [claim.key for claim in islice(rows.ordered(IN_RUN, scope_id), budget)]
    for key in found:
        rows.delete((scope_id, key))
    return len(found)


wait_queue.declare(
    WAIT_QUEUE_KIND,
    moved=_on_head_changed,
    told=lambda _, line: {"key": key_of(line)},
    leased=True,
    check=waiter_probes.check,
)
cleanup_hooks.register_run("claims", remove=_remove)
