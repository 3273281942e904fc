"""Keys that are run once: the record, and how a key gets its one result. The calls of the API are in `once`.

A key is OPEN until somebody holds it, HELD while somebody runs it, and ends DONE (a result) or FAILED (an error):
exactly one of them, once, in `_finish`, which refuses a second. A failed try makes it OPEN again, or FAILED when the
one who failed allows no more. A lapsed hold makes it OPEN again and is no failed try; but so many lapses in a row as
the space allows make it FAILED, for a call that kills whoever runs it must not loop for ever. A release makes
it OPEN again and counts as neither.

Records live as long as their run. In a run that never ends, that is one without a deadline in or above it, a key that
nobody holds is forgotten when it was not used for the space's `resultDays`; its generation goes into the run's floor.
The room for a result is reserved while a key is held, so that handing it back never fails for lack of room.
"""

from __future__ import annotations

from itertools import islice
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.leasing import leases
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import Run
from runstate_statemachine.schema.types import PAYLOAD_BYTES_MAX, Record
from runstate_statemachine.store.tables import AgentLeases, Due, Ordered, Table
from runstate_statemachine.tenancy import agent_limit
from runstate_statemachine.tenancy.spaces import SPACES, USES_NOTED_MS, key_retention_ms

OPEN = "OPEN"
HELD = "HELD"
DONE = "DONE"
FAILED = "FAILED"

event_types(
    once_acquired="somebody began to run a key; previousHolder: whose hold of it lapsed before",
    once_lapsed="a hold of a key was not renewed in time",
    once_failed="a try to run a key failed",
    once_released="the holder gave a key back without starting the work",
    once_completed="a key got its result",
    once_exhausted="a key failed for good; reason: attempts or lapses",
)


class Once(Record, frozen=True):
    """One key of a run.

    attempts: failed tries. lapses: holds that lapsed since the last one that was handed back. lease: of the present or
    the last hold. handed_back: the last hold ended by a call with its token, which a repeat must equal: completed with
    `result`, else failed with `last_error` and `max_attempts`. result: JSON. used_ms, forget_at_ms: wall time; the
    latter is None in a run that has an end. fingerprint: the first one that a caller sent. After a release,
    `handed_back` is set and `max_attempts` is 0.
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


# ---------------------------------------------------------------------- changes


def hold(context: Context, scope: Run, key: str, once: Once | None, holder: str, session: str, seconds: int) -> Once:
    """Make the caller the one who runs a key that nobody runs and that has not ended; the only place where it does.

    once: the record of the key, if there is one. Raises CONCURRENCY_LIMITED.
    """
    agent_limit.require_capacity(context, holder, session)
    generation = runs.first_generation(scope) if once is None else once.lease.generation + 1
    lease = leases.grant(context, scope.id, generation, holder, session, seconds)
    facts: dict[str, Any] = {}
    if once is None:
        held = _new_record(context, scope, key, lease)
    else:
        assert once.state == OPEN, once
        if not once.handed_back:
            facts = {"previousHolder": once.lease.holder}
        held = msgspec.structs.replace(once, state=HELD, lease=lease, handed_back=False)
    context.rows(ONCE).put(held)
    _emit(context, "once.acquired", held, attempts=held.attempts, **facts)
    return held


def complete(context: Context, once: Once, result: bytes) -> Once:
    """End a held key with its result. result: JSON."""
    assert once.state == HELD, once
    done = _finish(context, once, DONE, lapses=0, handed_back=True, result=result)
    _emit(context, "once.completed", done, attempts=done.attempts)
    return done


def fail(context: Context, once: Once, error: str, max_attempts: int) -> Once:
    """Note a failed try of a held key; it is the last one when there are max_attempts."""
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


def record_fingerprint(context: Context, once: Once, fingerprint: str | None) -> Once:
    """Store the caller's fingerprint if the key has none, so that at most one kind of work gets its result."""
    if fingerprint is None or once.fingerprint is not UNSET:
        return once
    context.unmetered_changes += 1
    return context.rows(ONCE).put(msgspec.structs.replace(once, fingerprint=fingerprint))


def expire(context: Context, once: Once) -> Once:
    """End a hold whose lease ran out: the key is open again, or has failed after too many in a row."""
    assert once.state == HELD, once
    lapses = once.lapses + 1
    if lapses < _expiries_max(context):
        lapsed = _reopen(context, once, lapses=lapses)
        _emit(context, "once.lapsed", lapsed, lapses=lapses)
        return lapsed
    reason = expiry_error_text(lapses)
    failed = _finish(context, once, FAILED, lapses=lapses, last_error=reason)
    _emit(context, "once.lapsed", failed, lapses=lapses)
    _emit(context, "once.exhausted", failed, attempts=failed.attempts, reason="lapses", error=reason)
    return failed


def record_use(context: Context, once: Once) -> None:
    """Note that a result was asked for, at most once an hour, so that it is kept for longer."""
    if once.forget_at_ms is not None and context.wall_now_ms - once.used_ms >= USES_NOTED_MS:
        context.rows(ONCE).put(_extend_retention(context, once))
        context.unmetered_changes += 1


def _new_record(context: Context, scope: Run, key: str, lease: Lease) -> Once:
    endless = all(run.deadline_ms is None for run in runs.lineage(context, scope))
    return Once(
        space=context.space,
        scope_id=scope.id,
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
        forget_at_ms=context.wall_now_ms + key_retention_ms(context) if endless else None,
    )


def _finish(context: Context, once: Once, state: str, **changes: Any) -> Once:
    """Put a key into the state in which it stays; the only place where one ends."""
    assert once.state not in (DONE, FAILED), once
    return context.rows(ONCE).put(_extend_retention(context, msgspec.structs.replace(once, state=state, **changes)))


def _reopen(context: Context, once: Once, **changes: Any) -> Once:
    return context.rows(ONCE).put(_extend_retention(context, msgspec.structs.replace(once, state=OPEN, **changes)))


def _extend_retention(context: Context, once: Once) -> Once:
    forget_at_ms = None if once.forget_at_ms is None else context.wall_now_ms + key_retention_ms(context)
    return msgspec.structs.replace(once, used_ms=context.wall_now_ms, forget_at_ms=forget_at_ms)


def _on_lease_expired(context: Context, once: Once) -> None:
    expire(context, once)


def _purge(context: Context, once: Once) -> None:
    keep_until_ms = once.used_ms + key_retention_ms(context)
    if keep_until_ms > context.wall_now_ms:  # the space keeps results for longer than it did
        context.rows(ONCE).put(msgspec.structs.replace(once, forget_at_ms=keep_until_ms))
        return
    runs.raise_generation_floor(context, once.scope_id, once.lease.generation)
    context.rows(ONCE).delete((once.scope_id, once.key))


def _expiries_max(view: View) -> int:
    return view.rows(SPACES)[view.space].settings.max_lapses


def _emit(context: Context, type_: str, once: Once, **facts: Any) -> None:
    lease = once.lease
    told = {"key": once.key, "holder": lease.holder, "generation": lease.generation, "state": once.state, **facts}
    context.emit_payload(type_, ("once", once.key), once.scope_id, told)


# ---------------------------------------------------------------------- looking


def effective_record(view: View, once: Once) -> Once:
    """The key as it is by now: a hold that has run out is over, whether or not the sweep came by."""
    if once.state != HELD or leases.live(view, once.lease):
        return once
    lapses = once.lapses + 1
    if lapses < _expiries_max(view):
        return msgspec.structs.replace(once, state=OPEN, lapses=lapses)
    return msgspec.structs.replace(once, state=FAILED, lapses=lapses, last_error=expiry_error_text(lapses))


def expiry_error_text(lapses: int) -> str:
    """The error of a key that failed by lapses alone."""
    return f"held {lapses} times in a row by someone who did not renew and did not hand back a result"


# ---------------------------------------------------------------------- the table


def _weight(once: Once) -> int:
    size = 768 + len(once.key) + (0 if once.last_error is None else len(once.last_error))
    if once.fingerprint is not UNSET:
        size += len(once.fingerprint)
    if once.state == HELD:
        return size + PAYLOAD_BYTES_MAX
    return size + (0 if once.result is None else len(once.result))


def _key(scope_id: str, key: str) -> tuple[str, str]:
    return scope_id, key


IN_RUN: Ordered[Once] = Ordered(group=lambda o: o.scope_id, order=lambda o: o.key, fixed=True, key=_key)
HELD_IN_RUN: Ordered[Once] = Ordered(
    group=lambda o: o.scope_id, order=lambda o: o.key, states=(HELD,), fixed=True, key=_key
)
HELD_IN_SPACE: Ordered[Once] = Ordered(
    group=lambda o: o.space, order=lambda o: (o.lease.acquired_at_ms, o.scope_id, o.key), states=(HELD,)
)
HELD_BY: AgentLeases[Once] = AgentLeases(by=lambda o: (o.space, o.lease.holder, o.lease.session), states=(HELD,))

ONCE = Table(
    "once",
    Once,
    key=lambda o: (o.scope_id, o.key),
    space=lambda o: o.space,
    weight=_weight,
    settled=lambda o: o.state in (DONE, FAILED),
    indexes=(IN_RUN, HELD_IN_RUN, HELD_IN_SPACE, HELD_BY),
    due=(
        Due("once.lapse", "lease", at=lambda o: o.lease.deadline_ms, run=_on_lease_expired, states=(HELD,), lazy=True),
        Due("once.forget", "wall", at=lambda o: o.forget_at_ms, run=_purge, states=(OPEN, DONE, FAILED)),
    ),
)


def _remove(context: Context, scope_id: str, budget: int) -> int:
    rows = context.rows(ONCE)
    found = [once.key for once in islice(rows.ordered(IN_RUN, scope_id), budget)]
    for key in found:
        rows.delete((scope_id, key))
    return len(found)


cleanup_hooks.register_run("once", remove=_remove)
