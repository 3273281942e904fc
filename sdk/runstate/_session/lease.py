"""Claims, pool slots and deliveries are held under leases, and share the members below.

A lease is lost when the cluster rejects its token, or when 95% of its duration has passed since the last successful
renewal was first sent. That time includes system suspend. The client therefore reports the loss before the lease can
expire on the cluster and pass to another worker. A lost lease never becomes valid again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from runstate._runtime import clock, timestamps
from runstate.errors import LeaseLostError, RunstateError
from runstate.signals import Flag, Signal

VALID_SHARE = 0.95  # fraction of a lease during which the holder may rely on it


@dataclass(frozen=True)
class Renewal:
    """A successful lease renewal.

    Attributes:
        seconds: The requested lease duration.
        sent_at: When the request was first sent, in seconds on the local lease clock.
        expires_at: The new expiry time by the cluster's clock, in RFC 3339 format.
        in_doubt: Whether an earlier attempt got no response and may still reach the cluster.
    """

    seconds: int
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
        seconds: int,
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
            seconds: The lease duration, which each renewal requests again.
            sent_at: When the acquire request was first sent, by `clock.now`.
            expires_at: The expiry time that the server reported.
            identity: The resource ID and generation, which together are unique.
        """
        self.label = label
        self.space_id = space_id
        self.path = path
        self.body = body
        self.seconds = seconds
        self.guaranteed_seconds = seconds  # minimum duration, even if a delayed renewal still arrives
        self.expires_at = expires_at
        self.identity = identity
        self.grant_ids: Sequence[str] = ()  # the pool grants that were acquired with a delivery, and end with it
        self.message_id: str | None = None  # set for a delivery, which can be cancelled
        self.finishing = False  # the request that ends it is under way, and only its response can show a loss
        self.sent_at = sent_at
        self.deadline = sent_at + seconds * VALID_SHARE
        # A delayed renewal, for example from a paused node, can be applied after later ones and shorten the lease.
        self._outstanding = 0  # renewals that may still reach the cluster
        self._shortest = seconds  # the shortest duration among those and the renewals that overlapped them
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
    def is_lost(self) -> bool:
        """Whether another worker may own the resource now or soon."""
        return self._flag.is_set() or (not self._ended and clock.now() >= self.deadline)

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

    def note_sent(self, seconds: int) -> None:
        """Record that a renewal is being sent. It may shorten the lease even if no response arrives."""
        self._shortest = min(self._shortest, seconds) if self._outstanding else seconds
        self._outstanding += 1
        self.deadline = min(self.deadline, clock.now() + seconds * VALID_SHARE)

    def note_renewed(self, renewal: Renewal) -> None:
        """Record a successful renewal. Of overlapping renewals the shortest counts, as it may be applied last."""
        if renewal.sent_at >= self.sent_at:
            self.sent_at, self.expires_at = renewal.sent_at, renewal.expires_at
            self.guaranteed_seconds = min(self._shortest, renewal.seconds)
            self.deadline = renewal.sent_at + self.guaranteed_seconds * VALID_SHARE
        if not renewal.in_doubt:
            self._outstanding -= 1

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


class LeaseState:
    """The state of a lease. It can be read from any thread."""

    def __init__(self, lease: Lease) -> None:
        self._lease = lease

    @property
    def expires_at(self) -> datetime:
        """When the lease expires unless it is renewed, by the cluster's clock."""
        return timestamps.from_rfc3339(self._lease.expires_at)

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
