"""One thing that is held under a lease: a claim, a slot, a delivery, the right to run a piece of work.

The holder asks it whether it still holds. It is lost when the server refuses the token, or when 95 % of the lease have
passed since the last renewal that succeeded was first sent, on a clock that also counts suspend: whatever became of
that renewal, nobody else can own the thing before that. Losing is final.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from runstate._runtime import clock, timestamps
from runstate.errors import LeaseLostError, RunstateError
from runstate.signals import Flag, Signal

VALID_SHARE = 0.95  # of the lease, in which the holder may believe in it


@dataclass(frozen=True)
class Renewal:
    """One that has succeeded. seconds: that it asked for. sent_at: when it was first sent, by `clock.now`.

    expires_at: as the server told. in_doubt: it was sent more than once, and may arrive once more.
    """

    seconds: int
    sent_at: float
    expires_at: str
    in_doubt: bool


class Lease:
    """Made on the private loop by what acquires; looked at from any thread."""

    def __init__(
        self,
        what: str,
        space_id: str,
        path: str,
        body: Mapping[str, Any],
        seconds: int,
        sent_at: float,
        expires_at: str,
        identity: tuple[str, int],
    ) -> None:
        """what: for people, such as `claim 'file:a'`. identity: id and generation, which no two holds have in common.

        path: of the renewal, below the space. body: of the renewal, all but `leaseSeconds`. seconds: of the lease, and
        for which each renewal asks.
        sent_at: when the request that acquired it was first sent, by `clock.now`. expires_at: as the server told.
        """
        self.label = what
        self.space_id = space_id
        self.path = path
        self.body = body
        self.seconds = seconds
        self.guaranteed_seconds = seconds  # that the lease lasts at least, whatever still arrives at the cluster
        self.expires_at = expires_at
        self.identity = identity
        self.sent_at = sent_at
        self.deadline = sent_at + seconds * VALID_SHARE
        # A renewal may arrive late, after others, and then its seconds count: of a node that was paused, for instance.
        self._outstanding = 0  # that may still arrive, for all that is known
        self._shortest = seconds  # of them, and of those that were under way together with them
        self._flag = Flag()
        self._ended = False

    @property
    def signal(self) -> Signal:
        """Set when it is lost; its reason is the error."""
        return self._flag

    @property
    def ended(self) -> bool:
        """Whether it was handed back, and there is nothing left to lose."""
        return self._ended

    @property
    def is_lost(self) -> bool:
        """Whether somebody else may own it now, or soon."""
        return self._flag.is_set() or (not self._ended and clock.now() >= self.deadline)

    def lost_error(self) -> LeaseLostError:
        """The error to raise: that it is lost, and why."""
        reason = self._flag.reason
        if reason is None:
            return LeaseLostError(f"{self.label}: the lease could not be renewed in time", status=409)
        code = reason.code if isinstance(reason, RunstateError) else "STALE_CLAIM"
        error = LeaseLostError(f"{self.label} was lost: {reason}", code=code, status=409)
        error.__cause__ = reason
        return error

    def raise_if_lost(self) -> None:
        """Raises LeaseLostError when it is lost."""
        if self.is_lost:
            raise self.lost_error()

    def note_sent(self, seconds: int) -> None:
        """A renewal for so long is sent now. Whatever becomes of it, the lease may be that short from now on."""
        self._shortest = min(self._shortest, seconds) if self._outstanding else seconds
        self._outstanding += 1
        self.deadline = min(self.deadline, clock.now() + seconds * VALID_SHARE)

    def note_renewed(self, renewal: Renewal) -> None:
        """Of several that were under way together the shortest counts: the cluster may have had it last."""
        if renewal.sent_at >= self.sent_at:
            self.sent_at, self.expires_at = renewal.sent_at, renewal.expires_at
            self.guaranteed_seconds = min(self._shortest, renewal.seconds)
            self.deadline = renewal.sent_at + self.guaranteed_seconds * VALID_SHARE
        if not renewal.in_doubt:
            self._outstanding -= 1

    def end(self) -> None:
        """It is handed back, or about to be."""
        self._ended = True

    def lose(self, reason: RunstateError) -> None:
        """Tell everybody."""
        if not self._ended:
            self._flag.set(reason)

    def lose_in_child(self) -> None:
        """It stays with the process that acquired it; a forked one has no part in it, and nothing to hand back."""
        self._ended = True
        self._flag.set_in_child(LeaseLostError("it is held by the process that this one was forked from"))


class HoldView:
    """What everything that is held tells of its lease, from any thread."""

    def __init__(self, hold: Lease) -> None:
        self._lease = hold

    @property
    def expires_at(self) -> datetime:
        """Until when the lease lasts by the cluster's clock, unless it is renewed before."""
        return timestamps.from_rfc3339(self._lease.expires_at)

    @property
    def signal(self) -> Signal:
        """Set when the lease is lost, before anybody else can have what it is for; its `reason` says why."""
        return self._lease.signal

    @property
    def lost_event(self) -> Signal:
        """The same as `signal`."""
        return self._lease.signal

    @property
    def is_lost(self) -> bool:
        """Whether somebody else may have it now, or soon."""
        return self._lease.is_lost

    def raise_if_lost(self) -> None:
        """Raises LeaseLostError when it is lost: to be called before an effect that cannot be undone."""
        self._lease.raise_if_lost()
