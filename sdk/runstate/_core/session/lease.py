"""Claims, pool slots and deliveries are held under leases, and share the members below.

A lease is lost when the cluster rejects its token, or when 95% of its duration has passed since the last successful
renewal was first sent. That time includes system suspend. The client therefore reports the loss before the lease can
expire on the cluster and pass to another worker. A lost lease never becomes valid again.

If the program has not chosen a lease's duration, the client may stretch it from 30 seconds to two minutes while the
cluster is slow. With `outage_grace`, the lease of a job or a `once` call is lost only that much later, unless the
cluster rejects it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from runstate._core.runtime import clock, frame_leases
from runstate._core.runtime.signals import Flag, Signal
from runstate.errors import LeaseLostError, RunstateError

VALID_SHARE = 0.95  # fraction of a lease during which the holder may rely on it
ENDING_SHARE = 0.25  # fraction of a lease that its work needs in order to end; a healthy lease has more left
DEFAULT_SECONDS = 30  # which the cluster grants if a request names no duration
STRETCHED_SECONDS = 120
LATE_RESULT_SECONDS = 600.0  # how long a result is still offered after its lease was given up


@dataclass(frozen=True)
class Renewal:
    """A successful lease renewal.

    Attributes:
        seconds: The requested lease duration, or None if the request kept the previous one.
        sent_at: When the request was first sent, in seconds on the local lease clock.
        expires_at: The new expiry time by the cluster's clock, in RFC 3339 format.
        in_doubt: Whether an earlier attempt got no response and may still reach the cluster.
    """

    seconds: int | None
    sent_at: float
    expires_at: str
    in_doubt: bool


class Lease:
    """The client's record of one lease. It is created on the private loop and can be read from any thread."""

    def __init__(
        self,
        label: str,
        space_id: str,
        path: str,
        body: Mapping[str, Any],
        seconds: int | None,
        sent_at: float,
        expires_at: str,
        identity: tuple[str, int],
    ) -> None:
        """Record a lease that was just granted.

        Args:
            label: Names the resource in messages, such as `claim 'file:a'`.
            space_id: The space of the resource.
            path: The path of the renewal request, relative to the space.
            body: The body of the renewal request, without `leaseSeconds`.
            seconds: The duration that the program chose, or None for the default.
            sent_at: When the acquire request was first sent, by `clock.now`.
            expires_at: The expiry time that the server reported.
            identity: The resource ID and generation, which together are unique.
        """
        self.label = label
        self.space_id = space_id
        self.path = path
        self.body = body
        self.seconds = seconds or DEFAULT_SECONDS
        self.is_stretchable = seconds is None
        self.guaranteed_seconds = self.seconds  # minimum duration, even if a delayed renewal still arrives
        self.expires_at = expires_at
        self.identity = identity
        self.grant_ids: Sequence[str] = ()  # the pool grants that were acquired with a delivery, and end with it
        self.message_id: str | None = None  # set for a delivery, which can be cancelled
        self.work_id: str | None = None  # set for a `once` key, whose holders share it until there is a result
        self.finishing = False  # the request that ends it is under way, and only its response can show a loss
        self.grace_seconds = 0.0  # how long its work continues after `deadline`, unless the cluster rejects it
        self.sent_at = sent_at
        self.deadline = sent_at + self.seconds * VALID_SHARE
        # A delayed renewal, for example from a paused node, can be applied after later ones and shorten the lease.
        self._outstanding = 0  # renewals in flight that name a duration
        self._shortest = self.seconds  # the shortest duration among those and the renewals that overlapped them
        self._doubted = math.inf  # the shortest duration of a renewal whose copy may arrive at any time
        self._confirmed: int | None = self.seconds  # the cluster's duration, or None while a change is unanswered
        self._flag = Flag()
        self._ended = False

    @property
    def signal(self) -> Signal:
        """Set when the lease is lost, with the error as its reason."""
        return self._flag

    @property
    def ended(self) -> bool:
        """Whether the lease was released, so that it can no longer be lost."""
        return self._ended

    @property
    def lost_at(self) -> float:
        """When the holder gives the lease up, unless a renewal succeeds."""
        return self.deadline + self.grace_seconds

    @property
    def is_lost(self) -> bool:
        """Whether the holder must stop, because another worker may own the resource now or soon."""
        return self._flag.is_set() or (not self._ended and clock.now() >= self.lost_at)

    @property
    def is_in_grace(self) -> bool:
        """Whether its work continues although another worker may have taken over."""
        return not (self._ended or self.is_lost) and clock.now() >= self.deadline

    @property
    def offers_results(self) -> bool:
        """Whether a result from before the loss may still be sent. The cluster then decides if the lease is valid."""
        return not self._ended and clock.now() < self.lost_at + LATE_RESULT_SECONDS

    def lost_error(self) -> LeaseLostError:
        """Return a LeaseLostError that explains the loss."""
        reason = self._flag.reason
        if reason is None:
            return LeaseLostError(f"{self.label}: the lease could not be renewed in time", status=409)
        code = reason.code if isinstance(reason, RunstateError) else "STALE_CLAIM"
        error = LeaseLostError(f"{self.label} was lost: {reason}", code=code, status=409)
        error.__cause__ = reason
        return error

    def raise_if_lost(self) -> None:
        if self.is_lost:
            raise self.lost_error()

    def seconds_to_request(self, *, stretch: bool) -> int | None:
        """Return the duration that the next renewal names, or None if it keeps the previous one.

        A stretchable lease names a duration only to change it. Otherwise a delayed copy of any earlier renewal could
        shorten the stretched lease, and another worker could take over while this one still relies on it.

        Once its return to 30 seconds was answered, it can be stretched again at once. Under a lasting overload, the
        return itself slows the cluster, so a waiting period would cost the leases. This relies on proxies not
        resending a POST.
        """
        if not self.is_stretchable:
            return self.seconds
        can_stretch = self._doubted >= STRETCHED_SECONDS  # or a copy of its return to 30 seconds may still arrive
        wanted = STRETCHED_SECONDS if stretch and can_stretch else self.seconds
        return None if wanted == self._confirmed else wanted

    def note_sent(self, seconds: int | None) -> None:
        """Record that a renewal is being sent. With a duration, it may shorten the lease even without a response."""
        if seconds is None:
            return
        self._confirmed = None
        self._shortest = min(self._shortest, seconds) if self._outstanding else seconds
        self._outstanding += 1
        self.deadline = min(self.deadline, clock.now() + seconds * VALID_SHARE)

    def note_renewed(self, renewal: Renewal) -> None:
        """Record a successful renewal. Of overlapping renewals the shortest counts, as it may be applied last."""
        if renewal.sent_at >= self.sent_at and not self.is_lost:
            seconds = renewal.seconds or self.guaranteed_seconds
            self.sent_at = renewal.sent_at
            self.expires_at = renewal.expires_at
            self.guaranteed_seconds = int(min(seconds, self._shortest, self._doubted))
            self.deadline = renewal.sent_at + self.guaranteed_seconds * VALID_SHARE
        if renewal.seconds is None:
            return
        self._outstanding -= 1
        if renewal.in_doubt:
            self._doubted = min(self._doubted, renewal.seconds)
        if not self._outstanding:
            self._confirmed = renewal.seconds

    def note_failed(self, seconds: int | None) -> None:
        """Record a renewal that has failed, and may still reach the cluster."""
        if seconds is not None:
            self._outstanding -= 1
            self._doubted = min(self._doubted, seconds)

    def end(self) -> None:
        """Mark the lease as released, or about to be."""
        self._ended = True

    def lose(self, reason: RunstateError) -> None:
        """Set the loss signal, unless the lease has ended."""
        if not self._ended:
            self._flag.set(reason)

    def lose_in_child(self) -> None:
        """After a fork, mark the lease as lost and ended, so that the child neither uses nor releases it."""
        self._ended = True
        self._flag.set_in_child(LeaseLostError("the lease belongs to the parent of this forked process"))


def grace_left_seconds() -> float:
    """Return how long the calling work could go on without the cluster, or 0 if it has no grace."""
    ends = [lease.lost_at for lease in frame_leases.inherited_leases() if lease.grace_seconds and not lease.is_lost]
    return max(ends) - clock.now() if ends else 0.0


def spare_seconds() -> float:
    """Return how long the calling work can wait and still end under its leases. That is infinite without any."""
    leases = [lease for lease in frame_leases.inherited_leases() if not (lease.ended or lease.is_lost)]
    ends = [lease.lost_at - lease.seconds * ENDING_SHARE for lease in leases]
    return min(ends, default=math.inf) - clock.now()


class LeaseState:
    """The state of a lease. It can be read from any thread."""

    def __init__(self, lease: Lease) -> None:
        self._lease = lease

    @property
    def expires_at(self) -> datetime:
        """When the lease expires unless it is renewed, by the cluster's clock."""
        return datetime.fromisoformat(self._lease.expires_at)

    @property
    def signal(self) -> Signal:
        """A `Signal` that is set when the lease is lost. Its `reason` is the cause."""
        return self._lease.signal

    @property
    def lost_event(self) -> Signal:
        """An alias of `signal`."""
        return self._lease.signal

    @property
    def is_lost(self) -> bool:
        """Whether the lease is lost, so that another worker may own the resource now or soon."""
        return self._lease.is_lost

    def raise_if_lost(self) -> None:
        """Check the lease. Call this before a side effect that cannot be undone.

        Raises:
            LeaseLostError: The lease is lost.
        """
        self._lease.raise_if_lost()
