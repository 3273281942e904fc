"""Operations and queries on `once` keys: acquire, renew, complete, fail, release, forget and get.

The client that acquires an open key runs the work and reports a result or an error. Other clients see that the key is
held, or get its outcome. A retried complete, fail or release with the same token and content returns the first
response, until the key is forgotten or has a new holder. One that recorded an outcome can also be retried after its TTL
(`receipts`). Any other request with a stale token fails with STALE_CLAIM.

After a run ends, its keys cannot be acquired, renewed or forgotten. They can still be completed, failed, released and
read.
"""

from collections.abc import Sequence
from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, operation, query
from runstate_statemachine.leasing import leases
from runstate_statemachine.primitives.once import receipts
from runstate_statemachine.primitives.once import state as once_state
from runstate_statemachine.primitives.once.receipts import Receipt, Report
from runstate_statemachine.primitives.once.state import DONE, FAILED, HELD, ONCE, OPEN, Once
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import (
    CONCURRENCY_LIMITED,
    DEADLINE_EXCEEDED,
    LEASE_RENEWALS_EXHAUSTED,
    NOT_FOUND,
    SCOPE_CANCELLED,
    STALE_CLAIM,
)
from runstate_statemachine.schema.types import (
    LEASE_SECONDS_DEFAULT,
    NULL,
    Id,
    Key,
    LeaseSeconds,
    Name,
    Payload,
    Request,
    Response,
    Time,
    Token,
    TtlMs,
    WaitMs,
    time_ms,
    time_text,
)
from runstate_statemachine.store.tables import Topic
from runstate_statemachine.tenancy import spaces

ERROR_LENGTH_MAX = 4_096  # characters; longer errors are truncated
State: TypeAlias = Literal["OPEN", "HELD", "DONE", "FAILED"]


class AcquireOnce(Request, frozen=True):
    """Acquire a key. `fingerprint` is opaque text that identifies the work; a key keeps the first one it receives.

    `ttlMs` is the lifetime of the result or final failure, from when it is recorded. It also applies to an existing
    outcome that has a longer lifetime or none.

    A handler passes its task's `taskKey` and `originId` as `ownerKey` and `ownerId`. If it acquires the key, a failure
    hook that undoes that task makes the cluster forget the outcome.
    """

    scope_id: Id
    key: Key
    holder: Name
    holder_session: Name
    lease_seconds: LeaseSeconds | None = None
    fingerprint: Name | None = None
    ttl_ms: TtlMs | None = None
    owner_key: Key | None = None
    owner_id: Id | None = None


class GetOnce(Request, frozen=True):
    """Read a key, waiting up to `wait_ms` while it is held.

    With `include_expired`, an outcome is returned for five minutes after its TTL. Set it when you wait for a holder.
    """

    scope_id: Id
    key: Key
    wait_ms: WaitMs = 0
    include_expired: bool = False


class RenewOnce(Request, frozen=True):
    """Renew a hold for `lease_seconds` from now, by default for the last requested duration."""

    scope_id: Id
    key: Key
    token: Token
    lease_seconds: LeaseSeconds | None = None


class CompleteOnce(Request, frozen=True):
    scope_id: Id
    key: Key
    token: Token
    result: Payload = NULL


class FailOnce(Request, frozen=True):
    """Report a failed attempt.

    Attributes:
        error: Truncated to 4,096 characters.
        max_attempts: The number of failed attempts at which the key fails permanently.
    """

    scope_id: Id
    key: Key
    token: Token
    error: str
    max_attempts: Annotated[int, Meta(ge=1, le=1_000_000)]


class ReleaseOnce(Request, frozen=True):
    scope_id: Id
    key: Key
    token: Token


class ForgetOnce(Request, frozen=True):
    """Forget a key. With `failedOnly`, a key that has not failed permanently is left as it is.

    With `failedBefore`, so is one that failed at or after that time.
    """

    scope_id: Id
    key: Key
    fingerprint: Name | None = None
    failed_only: bool = False
    failed_before: Time | None = None


class OnceAcquired(Response, frozen=True):
    """The outcome of acquiring a `once` key. `attempts` counts the failed attempts so far. `state` is one of:

    - ACQUIRED: The caller must run the work. Includes `token`, `generation` and `leaseExpiresAt`. `workId` is the same
      for all holders of the key until one of them stores a result, so they can derive idempotency keys from it.
    - HELD: A worker is already running it. Includes `leaseExpiresAt`.
    - DONE: Includes `result`.
    - FAILED: Includes `lastError`.
    - MISMATCH: The stored `fingerprint` differs from the one sent.
    """

    state: Literal["ACQUIRED", "HELD", "DONE", "FAILED", "MISMATCH"]
    attempts: int
    token: str | UnsetType = UNSET
    generation: int | UnsetType = UNSET
    lease_expires_at: str | UnsetType = UNSET
    result: Raw | UnsetType = UNSET
    last_error: str | UnsetType = UNSET
    fingerprint: str | UnsetType = UNSET
    work_id: str | UnsetType = UNSET


class OnceView(Response, frozen=True):
    """The state of a `once` key. `scopeState` is the run's final state, and is absent while the run is active.

    `expiresAt` is present if the outcome has a TTL.
    """

    state: State
    attempts: int
    lease_expires_at: str | UnsetType = UNSET
    result: Raw | UnsetType = UNSET
    last_error: str | UnsetType = UNSET
    scope_state: str | UnsetType = UNSET
    expires_at: str | UnsetType = UNSET


class OnceRenewed(Response, frozen=True):
    lease_expires_at: str


class OnceDone(Response, frozen=True):
    state: Literal["DONE"]


class OnceTried(Response, frozen=True):
    state: Literal["OPEN", "FAILED"]
    attempts: int


class OnceForgotten(Response, frozen=True):
    """The outcome of forgetting a `once` key. Only FORGOTTEN changes anything. `state` is one of:

    - FORGOTTEN: The key is open again. `generation` is that of its last holder.
    - ABSENT: There is nothing to forget.
    - HELD: A worker is running it. Wait for it to finish, then ask again.
    - MISMATCH: The stored `fingerprint` differs from the one sent.
    """

    state: Literal["FORGOTTEN", "ABSENT", "HELD", "MISMATCH"]
    generation: int | UnsetType = UNSET
    fingerprint: str | UnsetType = UNSET


def known_outcome(view: View, request: AcquireOnce) -> OnceAcquired | None:
    """Return what `acquire` would respond for a finished key, unless it would change anything. Raises ApiError."""
    once = view.rows(ONCE).get((request.scope_id, request.key))
    if once is None or once.state not in (DONE, FAILED) or once_state.must_record_use(view, once):
        return None
    runs.require_active(view, request.scope_id)
    if request.fingerprint in (None, once.fingerprint):
        changes = once_state.has_expired(view, once) or once_state.shortens_ttl(once, request.ttl_ms)
        return None if changes else _not_acquired_response(view, once)
    if once.fingerprint is UNSET or once_state.must_record_redirect(view, once, request.ttl_ms):
        return None
    return OnceAcquired("MISMATCH", once.attempts, fingerprint=once.fingerprint)


@operation(
    "once.acquire",
    "POST /once/acquire",
    drains=False,
    audit=Audit.NONE,
    errors=(NOT_FOUND, SCOPE_CANCELLED, DEADLINE_EXCEEDED, CONCURRENCY_LIMITED),
    events=("once.acquired", "once.lapsed", "once.exhausted"),
    shortcut=known_outcome,
    later_fields={"fingerprint": 2, "ttl_ms": 3, "owner_key": 9, "owner_id": 9},
)
def acquire(context: Context, request: AcquireOnce) -> OnceAcquired:
    """Acquire a `once` key, or get its state or result.

    The key is not re-entrant: if the holder acquires it again, the state is HELD. After MISMATCH, use another key, or
    send the stored fingerprint to share this one. A request without a fingerprint matches any. A key whose outcome has
    expired is acquired again, with a higher generation.
    """
    run = runs.require_active(context, request.scope_id)
    once = context.rows(ONCE).get((run.id, request.key))
    if once is not None and once.state == HELD and not leases.live(context, once.lease):
        once = once_state.expire(context, once)  # the sweep has not processed the expiry yet
    if once is not None and request.fingerprint is not None and once.fingerprint not in (UNSET, request.fingerprint):
        context.keyed = None
        once_state.record_redirect(context, once, request.ttl_ms)
        return OnceAcquired("MISMATCH", once.attempts, fingerprint=once.fingerprint)
    if once is not None and request.ttl_ms is not None and once_state.shortens_ttl(once, request.ttl_ms):
        once = once_state.shorten_ttl(context, once, request.ttl_ms)
    if once is not None and once_state.has_expired(context, once):
        once_state.leave_receipt(context, once)
        once = once_state.cleared(once)
    if once is not None and once.state != OPEN:
        context.keyed = None  # store no idempotency record: a retry must see the latest state
        if spaces.full_error(context) is None:  # a full space must still return its results
            once = once_state.record_fingerprint(context, once, request.fingerprint)
        once_state.record_use(context, once)
        return _not_acquired_response(context, once)
    seconds = request.lease_seconds or LEASE_SECONDS_DEFAULT
    holder, session = request.holder, request.holder_session
    held = once_state.hold(context, run, request.key, once, holder, session, seconds, request.ttl_ms)
    held = once_state.record_owner(context, held, request.owner_key, request.owner_id)
    once_state.record_fingerprint(context, held, request.fingerprint)
    lease = held.lease
    expires_at = context.lease_text(lease.deadline_ms)
    return OnceAcquired("ACQUIRED", held.attempts, lease.token, lease.generation, expires_at, work_id=held.work_id)


def _not_acquired_response(view: View, once: Once) -> OnceAcquired:
    shown = _view(view, once, UNSET)
    return OnceAcquired(
        state="HELD" if shown.state == "OPEN" else shown.state,
        attempts=shown.attempts,
        lease_expires_at=shown.lease_expires_at,
        result=shown.result,
        last_error=shown.last_error,
    )


@operation(
    "once.renew",
    "POST /once/renew",
    idempotent=True,
    urgent=True,
    renews=lambda view, request: _find(view, request).lease,
    audit=Audit.NONE,
    errors=(STALE_CLAIM, SCOPE_CANCELLED, DEADLINE_EXCEEDED, LEASE_RENEWALS_EXHAUSTED),
)
def renew(context: Context, request: RenewOnce) -> OnceRenewed:
    """Renew the lease on a `once` key. Fails once the run has ended."""
    once = _require_held(context, request)
    runs.require_active(context, once.scope_id)
    lease = leases.renewed(context, once.lease, request.lease_seconds)
    context.rows(ONCE).put(msgspec.structs.replace(once, lease=lease))
    return OnceRenewed(context.lease_text(lease.deadline_ms))


@operation(
    "once.complete",
    "POST /once/complete",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(STALE_CLAIM,),
    events=("once.completed",),
)
def complete(context: Context, request: CompleteOnce) -> OnceDone:
    """Store the result of a `once` key. It stays until it expires or the key is forgotten."""
    result = bytes(request.result)
    if _find_reported(context, request, result) is None:
        once_state.complete(context, _require_held(context, request), result)
    return OnceDone("DONE")


@operation(
    "once.fail",
    "POST /once/fail",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(STALE_CLAIM,),
    events=("once.failed", "once.exhausted"),
)
def fail(context: Context, request: FailOnce) -> OnceTried:
    """Report a failed attempt at a `once` key.

    The key reopens, or fails permanently after `maxAttempts` failed attempts.
    """
    error = request.error[:ERROR_LENGTH_MAX]
    once = _find_reported(context, request, (error, request.max_attempts))
    if once is None:
        once = once_state.fail(context, _require_held(context, request), error, request.max_attempts)
    return OnceTried("FAILED" if once.state == FAILED else "OPEN", once.attempts)


@operation(
    "once.release",
    "POST /once/release",
    since=2,
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(STALE_CLAIM,),
    events=("once.released",),
)
def release(context: Context, request: ReleaseOnce) -> OnceTried:
    """Release a `once` key whose work never started. It reopens immediately, and no attempt is counted."""
    once = _find_reported(context, request, None)
    if once is None:
        once = once_state.release(context, _require_held(context, request))
    return OnceTried("OPEN", once.attempts)


@operation(
    "once.forget",
    "POST /once/forget",
    since=2,
    always_stored=True,
    drains=True,
    audit=Audit.FULL,
    errors=(NOT_FOUND, SCOPE_CANCELLED, DEADLINE_EXCEEDED),
    events=("once.forgotten", "once.lapsed", "once.exhausted"),
    later_fields={"failed_before": 4},
)
def forget(context: Context, request: ForgetOnce) -> OnceForgotten:
    """Clear the result or the failed attempts of a `once` key, so that the next caller runs the work again.

    The key keeps its fingerprint. Its next holder has a higher generation, and earlier tokens stay invalid. Send an
    idempotency key, so that a retry of this request cannot clear the next result. Every response is stored, so ask
    again with a new key after HELD.
    """
    run = runs.require_active(context, request.scope_id)
    once = context.rows(ONCE).get((run.id, request.key))
    if once is None or once_state.has_expired(context, once):
        return OnceForgotten("ABSENT")
    if request.fingerprint is not None and once.fingerprint not in (UNSET, request.fingerprint):
        return OnceForgotten("MISMATCH", fingerprint=once.fingerprint)
    now = once_state.effective_record(context, once)
    if (request.failed_only and now.state != FAILED) or (now.state == OPEN and not now.attempts and not now.lapses):
        return OnceForgotten("ABSENT")
    if request.failed_before is not None and (
        once.state != FAILED or once.outcome_at_ms >= time_ms(request.failed_before)
    ):
        return OnceForgotten("ABSENT")
    if now.state == HELD:
        return OnceForgotten("HELD")
    if once.state == HELD:
        once = once_state.expire(context, once)  # the sweep has not processed the expiry yet
    return OnceForgotten("FORGOTTEN", once_state.forget(context, once).lease.generation)


def _find(view: View, request: RenewOnce | CompleteOnce | FailOnce | ReleaseOnce) -> Once:
    once = view.rows(ONCE).get((request.scope_id, request.key))
    if once is None or not runs.is_visible(view, once):
        raise leases.stale()
    return once


def _find_reported(view: View, request: CompleteOnce | FailOnce | ReleaseOnce, report: Report) -> Once | Receipt | None:
    """Return the record which shows that this request was already applied, or None."""
    once = view.rows(ONCE).get((request.scope_id, request.key))
    if once is None or once.lease.token != request.token:
        return receipts.find(view, request.scope_id, request.key, request.token, report)
    return once if once.handed_back and once.report == report and runs.is_visible(view, once) else None


def _require_held(view: View, request: RenewOnce | CompleteOnce | FailOnce | ReleaseOnce) -> Once:
    once = _find(view, request)
    if once.state != HELD:
        raise leases.stale()
    leases.require(view, once.lease, request.token)
    return once


def _topics(view: View, request: GetOnce) -> Sequence[Topic]:
    return [(ONCE.name, (request.scope_id, request.key)), *runs.lineage_topics(view, request.scope_id)]


def _is_ready(response: OnceView) -> bool:
    return response.state != HELD or response.scope_state is not UNSET


@query("once.get", "GET /once", errors=(NOT_FOUND,), topics=_topics, settled=_is_ready)
def get(view: View, request: GetOnce) -> OnceView:
    """Get the state or result of a `once` key.

    The state is OPEN if the key has no holder and no outcome. With `waitMs`, waits while the key is held and its run is
    active.
    """
    run = runs.find(view, request.scope_id)
    state = runs.effective(view, run)
    ended = UNSET if state == runs.ACTIVE else state
    once = view.rows(ONCE).get((run.id, request.key))
    if once is None or (once_state.has_expired(view, once) and not request.include_expired):
        return OnceView(state="OPEN", attempts=0, scope_state=ended)
    return _view(view, once_state.effective_record(view, once), ended)


def _view(view: View, once: Once, ended: str | UnsetType) -> OnceView:
    held, done = once.state == HELD, once.state == DONE
    return OnceView(
        state=once.state,  # type: ignore[arg-type]
        attempts=once.attempts,
        lease_expires_at=view.lease_text(once.lease.deadline_ms) if held else UNSET,
        result=UNSET if once.result is None else Raw(once.result),
        last_error=UNSET if once.last_error is None or done else once.last_error,
        scope_state=ended,
        expires_at=UNSET if once.expires_at_ms is None else time_text(once.expires_at_ms),
    )
