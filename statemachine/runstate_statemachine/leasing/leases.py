"""Leases, shared by claims, `once` keys, pool grants and deliveries.

The holder of a resource's current token owns the resource until the lease's deadline, in lease time. The token is stale
from the first entry that reaches the deadline, even before the sweep. Code must therefore check `live` instead of
trusting a stored state. A lease is immutable: a renewal replaces it, and a new owner gets one with a higher generation.

A token starts with the ID of its resource, so a request needs only the token. Tokens are compared in full and are
revealed only to the holder.
"""

from typing import Any

from msgspec import Raw

from runstate_statemachine.core.cluster_record import generation_floor
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.schema.errors import LEASE_RENEWALS_EXHAUSTED, STALE_CLAIM, ApiError
from runstate_statemachine.schema.types import Record
from runstate_statemachine.tenancy.spaces import SPACES

OBSERVATION_EVENT_BYTES_MAX = 4_096  # for a larger observation, the event reports only the size


class Lease(Record, frozen=True):
    """One holder's time-limited ownership of a resource.

    Attributes:
        seconds: The most recently requested duration.
        acquired_at_ms: The lease time of the acquisition.
        deadline_ms: The lease time of the expiry.
        since_ms: The wall time of the acquisition, for display.
    """

    token: str
    generation: int
    holder: str
    session: str
    seconds: int
    acquired_at_ms: int
    deadline_ms: int
    since_ms: int


def grant(
    context: Context,
    resource: str,
    generation: int,
    holder: str,
    session: str,
    seconds: int,
    first_ms: int | None = None,
) -> Lease:
    """Return a new lease with a new token.

    Args:
        resource: The resource ID, which must not contain a dot.
        generation: A generation above all that the resource is known to have had.
        first_ms: The duration until the first renewal, if it differs from `seconds`.
    """
    now_ms = context.lease_now_ms
    generation = unused_generation(context, generation)
    return Lease(
        context.token(resource, generation),
        generation,
        holder,
        session,
        seconds,
        now_ms,
        now_ms + (seconds * 1000 if first_ms is None else first_ms),
        context.wall_now_ms,
    )


def unused_generation(view: View, generation: int) -> int:
    """Raise a generation, if necessary, above all that may have been issued before a recovery or restore."""
    floor = generation_floor(view.store)
    return generation if generation > floor else floor + 1


def renewed(view: View, lease: Lease, seconds: int | None) -> Lease:
    """Return the lease renewed for `seconds`, or for its previous duration if None.

    Raises LEASE_RENEWALS_EXHAUSTED once the lease has been held for the space's `maxHoldSeconds`. The current lease
    still runs to its deadline, which leaves the holder time to release it.
    """
    hold_max_seconds = view.rows(SPACES)[view.space].settings.max_hold_seconds
    if view.lease_now_ms - lease.acquired_at_ms >= hold_max_seconds * 1000:
        raise ApiError(
            LEASE_RENEWALS_EXHAUSTED,
            f"failed to renew the lease: it has been held for the space's maxHoldSeconds ({hold_max_seconds}); "
            "release it and acquire it again",
            maxHoldSeconds=hold_max_seconds,
        )
    return extended(view, lease, lease.seconds if seconds is None else seconds)


def extended(view: View, lease: Lease, seconds: int) -> Lease:
    """Return the lease extended to `seconds` from now, without checking `maxHoldSeconds`."""
    return Lease(
        lease.token,
        lease.generation,
        lease.holder,
        lease.session,
        seconds,
        lease.acquired_at_ms,
        view.lease_now_ms + seconds * 1000,
        lease.since_ms,
    )


def live(view: View, lease: Lease) -> bool:
    """Return whether the deadline is still ahead. The primitive must check separately for a release."""
    return lease.deadline_ms > view.lease_now_ms


def require(view: View, lease: Lease, token: str) -> None:
    """Raise STALE_CLAIM unless the token matches and the lease is live."""
    if lease.token != token or lease.deadline_ms <= view.lease_now_ms:
        raise stale()


def stale(cause: str = "the lease expired, was released or was taken over") -> ApiError:
    """Return the error for a token that is no longer current. Pass the cause if it is known."""
    return ApiError(STALE_CLAIM, f"the token is no longer valid: {cause}")


def resource_of(token: str) -> str:
    """Return the resource ID in a token. It is untrusted until the whole token has been compared."""
    return token.partition(".")[0]


def left_ms(view: View, lease: Lease) -> int:
    """Return the time until the lease expires, or 0 if it has expired."""
    return max(0, lease.deadline_ms - view.lease_now_ms)


def observation_fields(observation: bytes | None) -> dict[str, Any]:
    """Return the fields of a release event for its observation, which is JSON or None."""
    if observation is None:
        return {}
    if len(observation) > OBSERVATION_EVENT_BYTES_MAX:
        return {"observationBytes": len(observation)}
    return {"observation": Raw(observation)}
