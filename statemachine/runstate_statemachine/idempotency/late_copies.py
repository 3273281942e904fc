"""Keep a delayed copy of a request from taking effect after its client was told that nothing happened.

A request that is rejected or changes nothing has no stored response. It leaves a fence instead, which rejects the
copies that its client has abandoned. Clients also resend a key on purpose, after an error that invites a retry, so the
fence must tell the two apart:

- A client that numbers its attempts decides this itself. An attempt fences the lower numbers, whatever its outcome,
  so the first one leaves no record.
- Without a number, a copy is a deliberate retry only if its node had applied the fence when the copy arrived. An error
  that invites no retry fences all copies.

Fences do not count towards the size of their space, because a full space rejects requests and must not fill further.
Instead, each space keeps its newest FENCES_MAX fences of each of the two kinds.
"""

from runstate_statemachine.core.cluster_record import entry_number
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.idempotency.state import RETENTION_MS
from runstate_statemachine.schema import errors
from runstate_statemachine.schema.errors import ERRORS, UNAVAILABLE, ApiError, Retry
from runstate_statemachine.schema.log_entry import UNNUMBERED, Command
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Ordered, Table

FENCES_MAX = 50_000

_NO_ENTRY = 0
# These errors do not decide the request: the caller has no access, the key is in use, or the server failed.
_UNDECIDED = frozenset(
    error.code
    for error in (
        errors.UNAUTHENTICATED,
        errors.FORBIDDEN,
        errors.SPACE_SUSPENDED,
        errors.IDEMPOTENCY_CONFLICT,
        errors.INTERNAL,
        errors.UNAVAILABLE,
    )
)


class Fence(Record, frozen=True):
    """The attempt of a request that closes its earlier ones.

    Attributes:
        error_code: Its error code, or "" if it succeeded. The message is not stored, because records are digested and
            messages may be reworded.
        attempt: Its number, or UNNUMBERED.
        retry_from: The entry number that an unnumbered copy must have seen, or _NO_ENTRY if none is accepted.
        expires_at_ms: Lease time.
    """

    space: str
    key: str
    fingerprint: bytes
    error_code: str
    attempt: int
    retry_from: int
    expires_at_ms: int


def _expire(context: Context, fence: Fence) -> None:
    context.rows(FENCES).delete(FENCES.key(fence))


OLDEST: Ordered[Fence] = Ordered(
    group=lambda f: (f.space, f.attempt == UNNUMBERED), order=lambda f: (f.expires_at_ms, f.key)
)

FENCES: Table[Fence] = Table(
    "idempotency_fences",
    Fence,
    key=lambda f: (f.space, f.key),
    indexes=(OLDEST,),
    # Whole seconds, so that a stream of rejections does not cause a stream of log entries when it expires.
    due=(Due("idempotency.expire-fence", "lease", at=lambda f: -(-f.expires_at_ms // 1000) * 1000, run=_expire),),
)


def reject_if_late(view: View, command: Command) -> None:
    """Raise the error of the fence if the command is an abandoned copy."""
    fence = _blocking_fence(view, command)
    if fence is None:
        return
    if not fence.error_code:
        raise ApiError(UNAVAILABLE, "another attempt with this idempotency key overtook this one; retry the request")
    raise ApiError(
        ERRORS[fence.error_code],
        f"the request with idempotency key {fence.key!r} was already rejected with {fence.error_code}; "
        "use a new key to try again",
    )


def fence_off(context: Context, command: Command, error_code: str) -> None:
    """Close the earlier attempts of a keyed command. `error_code` is "" if it succeeded."""
    assert command.idempotency is not None
    if context.feature_level < 3 or error_code in _UNDECIDED or _blocking_fence(context, command) is not None:
        return
    key, fingerprint = command.idempotency
    unnumbered = command.attempt == UNNUMBERED
    invites_retry = not error_code or ERRORS[error_code].retry is Retry.LATER
    retry_from = entry_number(context.store, context.index) if unnumbered and invites_retry else _NO_ENTRY
    rows, expires_at_ms = context.rows(FENCES), context.lease_now_ms + RETENTION_MS
    rows.put(Fence(context.space, key, fingerprint, error_code, command.attempt, retry_from, expires_at_ms))
    if rows.count(OLDEST, (context.space, unnumbered)) > FENCES_MAX:
        _expire(context, next(rows.ordered(OLDEST, (context.space, unnumbered))))


def _blocking_fence(view: View, command: Command) -> Fence | None:
    if command.idempotency is None:
        return None
    key, fingerprint = command.idempotency
    fence = view.rows(FENCES).get((view.space, key))
    if fence is None or fence.fingerprint != fingerprint or fence.expires_at_ms <= view.lease_now_ms:
        return None
    if command.attempt == UNNUMBERED:
        is_late = fence.retry_from == _NO_ENTRY or command.seen_entry < fence.retry_from
    else:
        is_late = command.attempt < fence.attempt
    return fence if is_late else None
