"""Detect work that waits on itself, and fail one of its waits with a DeadlockError. For the private loop only.

Code that holds a lease runs in `with FrameLease(lease)`, and each wait on the private loop in `with waiting(...)`. A
wait that lasts a second looks for the leases whose holders wait for it (`awaiters`), and reports them to the cluster,
which finds the cycles. Shorter waits and waits that block no lease send nothing.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import count, islice
from typing import Any, NamedTuple
from urllib.parse import unquote

from runstate._core.runtime import awaiters, frame_leases
from runstate._core.runtime.loop import private_loop
from runstate._core.runtime.reporting import report
from runstate._core.session.lease import Lease
from runstate._core.session.session import Space, all_sessions
from runstate._core.transport.encoding import drop_none
from runstate.errors import ConfigError, DeadlockError, RunstateError, TimeoutError

CHECK_SECONDS = (1.0, 5.0)  # delay before the first search for blocked leases, and the longest between searches
SUSPECT_SECONDS = 30.0  # age at which a wait also reports the leases that it may block
REPORT_SECONDS = (1.0, 5.0)  # initial and longest delay between reports; the cluster keeps one for 15 s
SPACING_SECONDS = 0.2  # the shortest delay, when waits begin and end
WAITS_MAX = 32  # per report. In a deadlock the other waits end, so that the oldest ones are those that matter.
TIMEOUT_MS_MAX = 10**12

Observer = Callable[[frozenset[str]], object]

_ids = count(1)

logger = logging.getLogger("runstate")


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
        self._reporters: set[_Reporter] = set()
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
        return lease not in self.blocked_leases() or (lease in _reporters and _reporters[lease].is_cleared(self))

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
            if (reporter := _reporter_for(lease, self.space)) is not None:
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


# ---------------------------------------------------------------------- reports to the cluster


class _GroupKey(NamedTuple):
    """Waits that agree in these fields are reported as one, and fail together."""

    certain: bool
    seconds: float
    target: tuple[tuple[str, Any], ...]


_reporters: dict[Lease, _Reporter] = {}
_observers: dict[Lease, Observer] = {}


@contextmanager
def observing(lease: Lease, observer: Observer) -> Iterator[None]:
    """Within the block, tell `observer` which queues have pending tasks that a delivery's waits depend on.

    It is called on the private loop with the IDs of the queues after each report, and with none when the waits end.
    """
    _observers[lease] = observer
    try:
        yield
    finally:
        del _observers[lease]


def _reporter_for(lease: Lease, space: Space) -> _Reporter | None:
    """Return the lease's reporter, starting it if necessary. Returns None if the lease belongs to another space."""
    try:
        if lease.space_id != space.id or not _same_cluster(lease, space):
            return None
    except ConfigError:  # `configure` has removed the settings during the wait
        return None
    if lease not in _reporters:
        _reporters[lease] = _Reporter(lease, space.pin())
        private_loop().spawn_daemon(_reporters[lease].run())
    return _reporters[lease]


def _same_cluster(lease: Lease, space: Space) -> bool:
    """Return whether a client with the same endpoints holds the lease. Its token must go to no other cluster."""
    if lease in _reporters and _reporters[lease].space.leases is space.leases:
        return True
    if space.leases.has(lease.identity):
        return True
    for session in all_sessions():
        with suppress(ConfigError):
            if session.config.endpoints == space.session.config.endpoints and session.leases.has(lease.identity):
                return True
    return False


class _Reporter:
    """Reports the waits that block one lease, and fails the one that the cluster chooses."""

    def __init__(self, lease: Lease, space: Space) -> None:
        self._lease = lease
        self.space = space
        self._groups: dict[_GroupKey, dict[Wait, None]] = {}  # each an ordered set
        self._keys: dict[Wait, _GroupKey] = {}
        self._changed = asyncio.Event()
        self._checkpoint: str | None = None
        self._warned = False
        self._is_answered = False  # the last report got a response that suspects no deadlock

    def is_cleared(self, wait: Wait) -> bool:
        return wait in self._keys and self._is_answered and not self._changed.is_set()

    def add(self, wait: Wait, *, certain: bool) -> None:
        """Include a wait in the reports, unless it already is."""
        key = _GroupKey(certain, wait.seconds, tuple(wait.target.items()))
        if self._keys.get(wait) != key:
            self.remove(wait)
            if key not in self._groups:
                self._changed.set()
            self._keys[wait] = key
            self._groups.setdefault(key, {})[wait] = None

    def remove(self, wait: Wait) -> None:
        """Withdraw a wait, if it is included."""
        if (key := self._keys.pop(wait, None)) is None:
            return
        group = self._groups[key]
        if wait is next(iter(group)):
            self._changed.set()
        del group[wait]
        if not group:
            del self._groups[key]

    async def run(self) -> None:
        """Report until the lease ends or a report has withdrawn the last wait."""
        pause, longest = REPORT_SECONDS
        try:
            while not (self._lease.ended or self._lease.is_lost):
                self._changed.clear()
                waits = self._current_waits()
                again = await self._report(waits)
                if not waits and not self._changed.is_set():
                    return
                await asyncio.sleep(SPACING_SECONDS)
                with suppress(asyncio.TimeoutError):
                    await asyncio.wait_for(self._changed.wait(), (again or pause) - SPACING_SECONDS)
                pause = min(2 * pause, longest)
        finally:
            del _reporters[self._lease]
            self._notify([])

    def _current_waits(self) -> list[tuple[Wait, bool]]:
        """Return the oldest wait of each group that still blocks the lease, and whether that is certain."""
        found: list[tuple[Wait, bool]] = []
        for key, group in list(islice(self._groups.items(), WAITS_MAX)):
            while group:
                oldest = next(iter(group))
                if oldest.blocked_leases().get(self._lease) == key.certain:
                    found.append((oldest, key.certain))
                    break
                self.remove(oldest)  # its next check adds it again if necessary
        return found

    async def _report(self, waits: list[tuple[Wait, bool]]) -> float | None:
        """Send one report and act on the response. Returns the delay that the cluster asks for, if any."""
        # The checkpoint proves to the cluster that `waits` was observed after its previous response.
        checkpoint, self._checkpoint = self._checkpoint, None
        self._is_answered = False
        try:
            rows = [_row(wait, certain) for wait, certain in waits]
            body = {**_proof(self._lease), "waits": rows, **drop_none(checkpoint=checkpoint)}
            response = (await self.space.request("POST", "/waits/report", body)).body
        except DeadlockError as error:
            for wait, _ in waits:
                if str(wait.id) == error.details["waitId"]:
                    self._fail(wait, error.message, {"cycle": error.details["cycle"]})
            return None
        except RunstateError as error:
            logger.debug("failed to report the waits that block %s: %s", self._lease.label, error)
            return None
        self._checkpoint = response["checkpoint"]
        self._is_answered = "againMs" not in response and "suspected" not in response
        self._notify(response["pendingIn"])
        if "suspected" in response and not self._warned:
            self._warned = True
            report(f"possible deadlock: {response['suspected']}. The client cannot prove this, so the waits continue.")
        return response["againMs"] / 1000 if "againMs" in response else None

    def _fail(self, victim: Wait, message: str, details: Mapping[str, Any]) -> None:
        """Fail a wait and its group, unless it has ended during the request."""
        for wait in list(self._groups[self._keys[victim]]) if victim in self._keys else ():
            if wait.blocked_leases().get(self._lease):
                self.remove(wait)
                wait.fail(message, details)

    def _notify(self, queue_ids: list[str]) -> None:
        if (observer := _observers.get(self._lease)) is not None:
            observer(frozenset(queue_ids))


def _proof(lease: Lease) -> dict[str, str]:
    """Return the request fields that name a lease and prove its ownership."""
    _, kind, name = lease.path.split("/")[:3]
    keys = {"once": {"onceKey": lease.body.get("key", "")}, "claims": {"claimKey": unquote(name)}}
    return {"token": lease.body["token"], **keys.get(kind, {})}


def _row(wait: Wait, certain: bool) -> dict[str, Any]:
    row = {"id": str(wait.id), **wait.target, **({} if certain else {"suspected": True})}
    if not math.isinf(wait.deadline):
        left_ms = round((wait.deadline - asyncio.get_running_loop().time()) * 1000)
        row["timeoutMs"] = min(max(left_ms, 0), TIMEOUT_MS_MAX)
    return row
