"""Records and transitions of `once` keys, each of which gets at most one result until it is forgotten.

A key is OPEN until a worker acquires it, and HELD while the worker runs it. It ends as DONE (with a result) or FAILED
(with an error), exactly once, in `_finish`. A hold can also end without a result:

- A failed attempt reopens the key, or fails it once the worker's `max_attempts` is reached.
- An expired lease reopens the key and does not count as an attempt. The space's `maxLapses` consecutive expiries fail
  the key, so that work which crashes every worker is not retried forever.
- A release reopens the key and counts as neither.

`forget` reopens a key that is not held, as if it had never run. The record stays, so that it keeps its fingerprint and
the next holder gets a higher generation.

A holder can give its outcome a TTL. Once that has passed, the key reads as OPEN and the next caller reopens it. The
record is purged EXPIRED_RETENTION_MS later, which leaves time for waiting callers.

Other records live as long as their run. If neither the run nor an ancestor has a deadline, a key that is not held is
purged once it has been unused for the space's `resultDays`. A purged key raises the run's generation floor. Storage for
a result is reserved while the key is held, so that completing it never fails because the space is full.
"""

from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.idempotency import state as idempotency
from runstate_statemachine.leasing import leases
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.primitives.once import receipts
from runstate_statemachine.primitives.once.receipts import RECEIPTS, Receipt, Report
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import Run
from runstate_statemachine.schema.types import PAYLOAD_BYTES_MAX, Record
from runstate_statemachine.store.tables import AgentLeases, Breakdown, Due, Ordered, Table, group_and_order
from runstate_statemachine.tenancy import agent_limit
from runstate_statemachine.tenancy.spaces import SPACES, USES_NOTED_MS, effective_retention_ms, key_retention_ms

OPEN = "OPEN"
HELD = "HELD"
DONE = "DONE"
FAILED = "FAILED"

EXPIRED_RETENTION_MS = 5 * 60_000  # wall time

event_types(
    once_acquired="a worker acquired a `once` key; `previousHolder` is set if the previous holder's lease expired",
    once_lapsed="the lease on a `once` key expired because the holder did not renew it in time",
    once_failed="an attempt to run a `once` key failed",
    once_released="the holder released a `once` key without starting the work",
    once_completed="the result of a `once` key was stored",
    once_exhausted="a `once` key failed permanently; `reason` is `attempts` (failures) or `lapses` (expired leases)",
    once_forgotten="the result or the failures of a `once` key were cleared; `previousState` is its state before",
)


class Once(Record, frozen=True):
    """One `once` key of a run.

    A record from an old feature level can lack any field whose default is UNSET.

    Attributes:
        lease: The lease of the current or last holder.
        attempts: Number of failed attempts.
        lapses: Number of lease expiries since the last completed or failed attempt.
        handed_back: The last holder ended its hold by completing, failing or releasing the key. A retry of that request
            must match `report`.
        max_attempts: The value sent with the last failure, or 0 after a release.
        result: The result as JSON.
        used_ms: Wall time of the last recorded use.
        forget_at_ms: Wall time at which the key is purged, or None if it is purged with its run.
        fingerprint: The first fingerprint that a caller sent.
        ttl_ms: The lifetime of the outcome.
        ended_at_ms: Wall time at which the last outcome was recorded.
        root_id: The top-level run, if that is not the key's own run.
        work_id: What all holders share until one of them stores a result.
        owner_key: The key of the task whose handler was the last holder, if it said so.
        owner_id: The first generation of that task.
    """

    space: str
    scope_id: str
    key: str
    state: str
    lease: Lease
    attempts: int
    lapses: int
    handed_back: bool
    max_attempts: int
    result: bytes | None
    last_error: str | None
    used_ms: int
    forget_at_ms: int | None
    fingerprint: str | UnsetType = UNSET
    ttl_ms: int | UnsetType = UNSET
    ended_at_ms: int | UnsetType = UNSET
    root_id: str | UnsetType = UNSET
    work_id: str | UnsetType = UNSET
    owner_key: str | UnsetType = UNSET
    owner_id: str | UnsetType = UNSET

    @property
    def report(self) -> Report:
        """What the last holder reported. Only valid if `handed_back` is set."""
        if self.state == DONE:
            return self.result
        return (self.last_error or "", self.max_attempts) if self.max_attempts else None

    @property
    def outcome_at_ms(self) -> int:
        """When the outcome was recorded or, if the record lacks that time, last used."""
        return self.used_ms if self.ended_at_ms is UNSET else self.ended_at_ms

    @property
    def expires_at_ms(self) -> int | None:
        """When the outcome expires, or None if the key has no outcome or no TTL."""
        return None if self.ttl_ms is UNSET or self.state not in (DONE, FAILED) else self.outcome_at_ms + self.ttl_ms


# ---------------------------------------------------------------------- transitions


def hold(
    context: Context, run: Run, key: str, once: Once | None, holder: str, session: str, seconds: int, ttl_ms: int | None
) -> Once:
    """Make the caller the holder of an open key. Every hold starts here.

    `once` is the key's existing record, if any. Raises CONCURRENCY_LIMITED.
    """
    agent_limit.require_capacity(context, holder, session)
    generation = runs.first_generation(run) if once is None else once.lease.generation + 1
    lease = leases.grant(context, run.id, generation, holder, session, seconds)
    facts: dict[str, Any] = {}
    if once is None:
        held = _new_record(context, run, key, lease)
    else:
        assert once.state == OPEN, once
        if not once.handed_back:
            facts = {"previousHolder": once.lease.holder}
        held = msgspec.structs.replace(once, state=HELD, lease=lease, handed_back=False)
    if held.work_id is UNSET and context.feature_level >= 9:  # the time, because an import resets the generation
        held = msgspec.structs.replace(held, work_id=f"{context.wall_now_ms}-{generation}")
    if ttl_ms is not None:
        held = msgspec.structs.replace(held, ttl_ms=ttl_ms, forget_at_ms=None if once is None else once.forget_at_ms)
    elif held.ttl_ms is not UNSET:
        held = msgspec.structs.replace(held, ttl_ms=UNSET, forget_at_ms=_usual_purge_ms(context, run))
    context.rows(ONCE).put(held)
    _emit(context, "once.acquired", held, attempts=held.attempts, **facts)
    return held


def complete(context: Context, once: Once, result: bytes) -> Once:
    """Finish a held key with its JSON result."""
    assert once.state == HELD, once
    done = _finish(context, once, DONE, lapses=0, handed_back=True, result=result, work_id=UNSET)
    _emit(context, "once.completed", done, attempts=done.attempts)
    return done


def fail(context: Context, once: Once, error: str, max_attempts: int) -> Once:
    """Record a failed attempt. The key fails permanently after `max_attempts` of them, and reopens otherwise."""
    assert once.state == HELD, once
    attempts = once.attempts + 1
    changes = {
        "attempts": attempts,
        "lapses": 0,
        "handed_back": True,
        "max_attempts": max_attempts,
        "last_error": error,
    }
    last = attempts >= max_attempts
    failed = _finish(context, once, FAILED, **changes) if last else _reopen(context, once, **changes)
    _emit(context, "once.failed", failed, attempts=attempts, maxAttempts=max_attempts, error=error)
    if last:
        _emit(context, "once.exhausted", failed, attempts=attempts, reason="attempts", error=error)
    return failed


def release(context: Context, once: Once) -> Once:
    """Reopen a held key whose work never started. Its counts of attempts and lease expiries stay as they are."""
    assert once.state == HELD, once
    released = _reopen(context, once, handed_back=True, max_attempts=0)
    _emit(context, "once.released", released, attempts=released.attempts)
    return released


def forget(context: Context, once: Once) -> Once:
    """Clear the result, error and attempts of a key that is not held."""
    assert once.state != HELD, once
    forgotten = _reopen(context, cleared(once))
    facts = {"key": once.key, "generation": once.lease.generation, "state": OPEN, "previousState": once.state}
    context.emit_payload("once.forgotten", ("once", once.key), once.scope_id, facts)
    return forgotten


def record_owner(context: Context, once: Once, key: str | None, origin_id: str | None) -> Once:
    """Store the task for which a key has just been acquired, in place of that of the previous holder."""
    owned = msgspec.structs.replace(once, owner_key=key or UNSET, owner_id=origin_id or UNSET)
    return once if owned == once else context.rows(ONCE).put(owned)


def undo(context: Context, once: Once) -> None:
    """Forget a key whose work has been undone. A holder loses it, and the next one gets new idempotency keys."""
    if once.state == HELD:
        once = release(context, once)
    forget(context, msgspec.structs.replace(once, work_id=UNSET, owner_key=UNSET, owner_id=UNSET))


def cleared(once: Once) -> Once:
    """Return the record as an open key that has never run."""
    lease = msgspec.structs.replace(once.lease, token="")  # matches no request, not even a retried one
    fresh = {"attempts": 0, "lapses": 0, "max_attempts": 0, "result": None, "last_error": None}
    return msgspec.structs.replace(once, state=OPEN, lease=lease, handed_back=True, **fresh)


def leave_receipt(context: Context, once: Once) -> None:
    """Let the last holder retry its report of an outcome that is removed because it has expired."""
    if context.feature_level < 4 or not once.handed_back or once.state == OPEN:
        return
    reported_by_ms = min(context.lease_now_ms, once.lease.deadline_ms)
    expires_at_ms = reported_by_ms + idempotency.RETENTION_MS
    if expires_at_ms > context.lease_now_ms:
        id_ = receipts.id_of(once.scope_id, once.key, once.lease.token, once.report)
        context.rows(RECEIPTS).put(Receipt(id_, once.space, once.scope_id, once.state, once.attempts, expires_at_ms))


def shortens_ttl(once: Once, ttl_ms: int | None) -> bool:
    """Return whether a caller's TTL is shorter than that of the key's outcome."""
    return ttl_ms is not None and once.state in (DONE, FAILED) and (once.ttl_ms is UNSET or ttl_ms < once.ttl_ms)


def shorten_ttl(context: Context, once: Once, ttl_ms: int) -> Once:
    """Apply a caller's TTL to an existing outcome, so that adding `ttl=` to a program also expires its old results."""
    forget_at_ms = once.outcome_at_ms + _retention_ms(context, ttl_ms)
    changes = {"ttl_ms": ttl_ms, "ended_at_ms": once.outcome_at_ms, "forget_at_ms": forget_at_ms}
    context.unmetered_changes += 1
    return context.rows(ONCE).put(msgspec.structs.replace(once, **changes))


def record_fingerprint(context: Context, once: Once, fingerprint: str | None) -> Once:
    """Store the caller's fingerprint if the key has none, so that different work cannot share its result."""
    if fingerprint is None or once.fingerprint is not UNSET:
        return once
    context.unmetered_changes += 1
    return context.rows(ONCE).put(msgspec.structs.replace(once, fingerprint=fingerprint))


def expire(context: Context, once: Once) -> Once:
    """End a hold whose lease expired. The key reopens, or fails after too many consecutive expiries."""
    assert once.state == HELD, once
    lapses = once.lapses + 1
    if lapses < _expiries_max(context):
        expired = _reopen(context, once, lapses=lapses)
        _emit(context, "once.lapsed", expired, lapses=lapses)
        return expired
    reason = expiry_error_text(lapses)
    failed = _finish(context, once, FAILED, lapses=lapses, last_error=reason)
    _emit(context, "once.lapsed", failed, lapses=lapses)
    _emit(context, "once.exhausted", failed, attempts=failed.attempts, reason="lapses", error=reason)
    return failed


def record_use(context: Context, once: Once) -> None:
    """Extend the retention of a key that was requested. Writes at most once an hour."""
    if must_record_use(context, once):
        context.rows(ONCE).put(_extend_retention(context, once))
        context.unmetered_changes += 1


def must_record_use(view: View, once: Once) -> bool:
    """Return whether a request for the key would extend its retention."""
    return once.ttl_ms is UNSET and once.forget_at_ms is not None and view.wall_now_ms - once.used_ms >= USES_NOTED_MS


def record_redirect(context: Context, once: Once, ttl_ms: int | None) -> None:
    """Keep a key that sends a caller with another fingerprint to its own result, for as long as that result is kept."""
    record_use(context, once)
    if must_record_redirect(context, once, ttl_ms):
        forget_at_ms = context.wall_now_ms + _retention_ms(context, ttl_ms) + USES_NOTED_MS
        context.rows(ONCE).put(msgspec.structs.replace(once, forget_at_ms=forget_at_ms))
        context.unmetered_changes += 1


def must_record_redirect(view: View, once: Once, ttl_ms: int | None) -> bool:
    """Return whether the key has a TTL, and would be purged before a result with the given TTL."""
    return once.ttl_ms is not UNSET and (once.forget_at_ms or 0) < view.wall_now_ms + _retention_ms(view, ttl_ms)


def _retention_ms(view: View, ttl_ms: int | None) -> int:
    return key_retention_ms(view) if ttl_ms is None else effective_retention_ms(view, ttl_ms + EXPIRED_RETENTION_MS)


def _usual_purge_ms(view: View, run: Run) -> int | None:
    """Return when to purge a key without a TTL that is used now, or None to purge it with its run."""
    no_deadline = all(ancestor.deadline_ms is None for ancestor in runs.lineage(view, run))
    return view.wall_now_ms + key_retention_ms(view) if no_deadline else None


def _new_record(context: Context, run: Run, key: str, lease: Lease) -> Once:
    *_, root = runs.lineage(context, run)
    return Once(
        space=context.space,
        scope_id=run.id,
        key=key,
        state=HELD,
        lease=lease,
        attempts=0,
        lapses=0,
        handed_back=False,
        max_attempts=0,
        result=None,
        last_error=None,
        used_ms=context.wall_now_ms,
        forget_at_ms=_usual_purge_ms(context, run),
        root_id=root.id if run.parent_id is not None and context.feature_level >= 3 else UNSET,
    )


def _finish(context: Context, once: Once, state: str, **changes: Any) -> Once:
    """Move a key to DONE or FAILED. This is the only transition to a final state."""
    assert once.state not in (DONE, FAILED), once
    runs.note_result(context, once.scope_id)
    if context.feature_level >= 3:
        changes["ended_at_ms"] = context.wall_now_ms
    return context.rows(ONCE).put(_extend_retention(context, msgspec.structs.replace(once, state=state, **changes)))


def _reopen(context: Context, once: Once, **changes: Any) -> Once:
    return context.rows(ONCE).put(_extend_retention(context, msgspec.structs.replace(once, state=OPEN, **changes)))


def _extend_retention(context: Context, once: Once) -> Once:
    forget_at_ms = once.forget_at_ms
    if once.ttl_ms is not UNSET:
        forget_at_ms = max(forget_at_ms or 0, context.wall_now_ms + _retention_ms(context, once.ttl_ms))
    elif forget_at_ms is not None:
        forget_at_ms = context.wall_now_ms + key_retention_ms(context)
    return msgspec.structs.replace(once, used_ms=context.wall_now_ms, forget_at_ms=forget_at_ms)


def _on_lease_expired(context: Context, once: Once) -> None:
    expire(context, once)


def _purge(context: Context, once: Once) -> None:
    keep_until_ms = once.used_ms + key_retention_ms(context)
    if once.ttl_ms is UNSET and keep_until_ms > context.wall_now_ms:  # the space's retention period has been extended
        context.rows(ONCE).put(msgspec.structs.replace(once, forget_at_ms=keep_until_ms))
    else:
        _delete(context, once)
        leave_receipt(context, once)


def _delete(context: Context, once: Once) -> None:
    runs.raise_generation_floor(context, once.scope_id, once.lease.generation)
    context.rows(ONCE).delete((once.scope_id, once.key))


def _expiries_max(view: View) -> int:
    return view.rows(SPACES)[view.space].settings.max_lapses


def _emit(context: Context, type_: str, once: Once, **facts: Any) -> None:
    lease = once.lease
    fields = {"key": once.key, "holder": lease.holder, "generation": lease.generation, "state": once.state, **facts}
    context.emit_payload(type_, ("once", once.key), once.scope_id, fields)


# ---------------------------------------------------------------------- lookups


def effective_record(view: View, once: Once) -> Once:
    """Return the record with an expired lease applied, even if the sweep has not processed it yet."""
    if once.state != HELD or leases.live(view, once.lease):
        return once
    lapses = once.lapses + 1
    if lapses < _expiries_max(view):
        return msgspec.structs.replace(once, state=OPEN, lapses=lapses)
    return msgspec.structs.replace(once, state=FAILED, lapses=lapses, last_error=expiry_error_text(lapses))


def has_expired(view: View, once: Once) -> bool:
    """Return whether the TTL of the key's outcome has passed. A query does not wait for an entry to say so."""
    return once.expires_at_ms is not None and once.expires_at_ms <= view.read_now_ms


def expiry_error_text(lapses: int) -> str:
    """Return the error of a key that failed by lease expiries. The text is stored, so it must not change."""
    return f"held {lapses} times in a row by someone who did not renew and did not hand back a result"


# ---------------------------------------------------------------------- table


def _weight(once: Once) -> int:
    size = 768 + len(once.key) + len(once.owner_key or "") + (0 if once.last_error is None else len(once.last_error))
    if once.fingerprint is not UNSET:
        size += len(once.fingerprint)
    if once.state == HELD:
        return size + PAYLOAD_BYTES_MAX
    return size + (0 if once.result is None else len(once.result))


IN_RUN: Ordered[Once] = Ordered(group=lambda o: o.scope_id, order=lambda o: o.key, fixed=True, key=group_and_order)
HELD_IN_RUN: Ordered[Once] = Ordered(
    group=lambda o: o.scope_id, order=lambda o: o.key, states=(HELD,), fixed=True, key=group_and_order
)
HELD_IN_SPACE: Ordered[Once] = Ordered(
    group=lambda o: o.space, order=lambda o: (o.lease.acquired_at_ms, o.scope_id, o.key), states=(HELD,)
)
HELD_BY: AgentLeases[Once] = AgentLeases(by=lambda o: (o.space, o.lease.holder, o.lease.session), states=(HELD,))
OWNED: Ordered[Once] = Ordered(  # by the `job_key` of the owner
    group=lambda o: None if o.owner_id is UNSET else (o.space, o.owner_id, o.owner_key),
    order=lambda o: (o.scope_id, o.key),
)
# By top-level run and function name, with which the SDKs start their keys.
USAGE: Breakdown[Once] = Breakdown(
    group=lambda o: o.space,
    part=lambda o: (o.root_id or o.scope_id, o.key[: o.key.find(":") + 1]),
    weight=_weight,
    states=(OPEN, DONE, FAILED),
)

ONCE = Table(
    "once",
    Once,
    key=lambda o: (o.scope_id, o.key),
    space=lambda o: o.space,
    weight=_weight,
    size=lambda o: len(o.result or b"") + len(o.last_error or ""),
    settled=lambda o: o.state in (DONE, FAILED),
    indexes=(IN_RUN, HELD_IN_RUN, HELD_IN_SPACE, HELD_BY, OWNED, USAGE),
    due=(
        Due("once.lapse", "lease", at=lambda o: o.lease.deadline_ms, run=_on_lease_expired, states=(HELD,), lazy=True),
        Due("once.forget", "wall", at=lambda o: o.forget_at_ms, run=_purge, states=(OPEN, DONE, FAILED)),
    ),
)


def _purge_if_older(context: Context, once: Once, ended_by_ms: int) -> None:
    if once.state != HELD and (once.used_ms if once.state == OPEN else once.outcome_at_ms) <= ended_by_ms:
        _delete(context, once)


cleanup_hooks.register_results("once", ONCE, IN_RUN, _purge_if_older)
cleanup_hooks.register_run(
    "once", remove=cleanup_hooks.delete_step(ONCE, IN_RUN), in_use=cleanup_hooks.has_any(ONCE, HELD_IN_RUN)
)
