"""Watch one wait, and end it with a DeadlockError if it is chosen to break a cycle. For the private loop only."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import count
from typing import Any

from runstate._core.runtime.frames import awaiters, frame_leases
from runstate._core.session.lease import Lease
from runstate._core.session.session import Space
from runstate._core.waits.deadlocks import reports
from runstate.errors import DeadlockError, TimeoutError

CHECK_SECONDS = (1.0, 5.0)  # delay before the first search for blocked leases, and the longest between searches
SUSPECT_SECONDS = 30.0  # age at which a wait also reports the leases that it may block

_ids = count(1)


class DeadlockTimeoutError(DeadlockError, TimeoutError):
    """A deadlock of a wait that has a timeout. The timeout would have ended the wait, so its handlers apply too."""


@contextmanager
def waiting(space: Space, target: Mapping[str, Any], seconds: float = math.inf) -> Iterator[Wait | None]:
    """Mark a block as a wait. In a deadlock, the block is cancelled and raises DeadlockError.

    Args:
        space: The space of the target.
        target: What the block waits for, as fields of a reported wait: `taskId`; `groupId` and optionally `minEnded`;
            `permitId`, `units` and optionally `key`; `scopeId` and `claimKey`; or `scopeId` and `onceKey`.
        seconds: The timeout of the wait. If it is finite, the DeadlockError is also a TimeoutError.
    """
    caller = frame_leases.CALLER.get()
    if caller is None:
        yield None
        return
    wait = Wait(space, target, seconds, caller)
    try:
        yield wait
    except asyncio.CancelledError:
        if wait.error is None:
            raise
        raise wait.error from None
    finally:
        wait.close()


class Wait:
    """A wait in progress.

    Attributes:
        id: Identifies the wait in this process.
        deadline: The loop time of its timeout, or infinity.
        error: The error that ends it, once it has been chosen to break a cycle.
    """

    def __init__(self, space: Space, target: Mapping[str, Any], seconds: float, caller: frame_leases.Caller) -> None:
        self._loop = asyncio.get_running_loop()
        self._task = asyncio.current_task()
        self._caller = caller
        self._started = self._loop.time()
        self._inherited = frame_leases.inherited_leases()
        self._reporters: set[reports.Reporter] = set()
        self._timer = self._loop.call_later(CHECK_SECONDS[0], self._check)
        self._cancellations = 0
        self.id = next(_ids)
        self.space = space
        self.target = target
        self.seconds = seconds
        self.deadline = self._started + seconds
        self.error: DeadlockError | None = None

    @property
    def age_seconds(self) -> float:
        return self._loop.time() - self._started

    def is_cleared(self, lease: Lease) -> bool:
        """Return whether the cluster has found no cycle through a lease since this wait began to block it."""
        return lease not in self.blocked_leases() or reports.is_cleared(lease, self)

    def blocked_leases(self) -> dict[Lease, bool]:
        """Return the leases to report now, each with whether its holder certainly waits for this wait."""
        found = awaiters.blocked_leases(self._caller)
        if self.age_seconds >= SUSPECT_SECONDS:
            found = {lease: False for lease in self._inherited if frame_leases.is_held(lease)} | found
        else:
            found = {lease: True for lease, certain in found.items() if certain}
        return {lease: certain for lease, certain in found.items() if not (lease.ended or lease.is_lost)}

    def _check(self) -> None:
        shortest, longest = CHECK_SECONDS
        self._timer = self._loop.call_later(min(max(self.age_seconds, shortest), longest), self._check)
        for lease, certain in self.blocked_leases().items():
            if (reporter := reports.reporter_for(lease, self.space)) is not None:
                self._reporters.add(reporter)
                reporter.add(self, certain=certain)

    def fail(self, message: str, details: Mapping[str, Any]) -> None:
        """End the wait with a DeadlockError."""
        assert self._task is not None
        kind = DeadlockError if math.isinf(self.seconds) else DeadlockTimeoutError
        self.error = kind(message, status=409, details=details)
        self._cancellations += self._task.cancel()

    def close(self) -> None:
        """Withdraw the wait from all reports."""
        self._timer.cancel()
        for reporter in self._reporters:
            reporter.remove(self)
        for _ in range(self._cancellations):
            assert self._task is not None  # only a task is cancelled
            self._task.uncancel()
