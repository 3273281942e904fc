"""Renew a client's leases on the private loop, which needs nothing from the caller's threads but the GIL.

A lease is renewed after a third of its duration, with jitter. Renewals that are due at about the same time share one
request. A transient failure is retried until the lease is lost. A permanent rejection marks it as lost immediately.

After a slow renewal, the client stretches its leases for a while, so that an overloaded cluster gets fewer renewals.
A slower lease clock on the cluster would not help, because the client gives up by its own clock. Nor would timeouts
that follow the observed latency, because the first wave of copies precedes the evidence.

While any lease is held, the renewer reads the clock at least once a second, because asyncio's timers do not count
time spent suspended.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import logging
import math
import random
from collections.abc import Awaitable, Callable, Hashable, Iterator, Mapping, Sequence
from typing import Any

from runstate._core.runtime import clock
from runstate._core.runtime.loop import private_loop
from runstate._core.runtime.reporting import report
from runstate._core.session.cancellations import CancellationPoller
from runstate._core.session.lease import LATE_RESULT_SECONDS, VALID_SHARE, Lease, Renewal
from runstate._core.session.retry import retry
from runstate._core.transport.encoding import drop_none
from runstate._core.transport.retrying import Reply, Transport
from runstate.codes import refusal
from runstate.errors import (
    InternalError,
    LeaseLostError,
    RunstateError,
    StoppedError,
    is_transient,
)

RENEW_SHARE = 1 / 3  # fraction of a lease after which it is renewed
BATCH_WINDOW_SHARE = 1 / 30  # fraction of a lease by which a renewal may be early to join a batch
BATCH_OPERATIONS = 256
TICK_SECONDS = 1.0
RETRY_SECONDS = (0.05, 1.0)  # minimum and maximum delay before retrying a renewal
ATTEMPT_SECONDS = (0.25, 2.5)  # minimum and maximum of the first attempt of a renewal that a caller waits for
SLOW_SECONDS = 2.0  # a slower renewal suggests that the cluster is overloaded
STRAINED_SECONDS = 120.0  # for this long afterwards, leases are stretched
FINISH_PAUSES = (0.25, 1.0)
STALE_ENTRIES_SLACK = 64  # stale entries that a heap tolerates before compaction

_NOT_RENEWED = "the lease could not be renewed in time, because the cluster was unreachable or too slow"


logger = logging.getLogger("runstate")


class LeaseRenewer:
    """Renews the leases of one client and reports their loss. Use it only on the private loop."""

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self._renewing: set[Lease] = set()  # renewed automatically
        self._deadlines = DeadlineHeap[Lease]()  # also leases left to expire, whose loss is still reported
        self._due = DeadlineHeap[Lease]()  # the next renewals, except those in flight
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._strained_until = -math.inf
        self._cancellations: dict[str, CancellationPoller] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def __len__(self) -> int:
        return len(self._deadlines)

    def has(self, identity: tuple[str, int]) -> bool:
        """Return whether a tracked lease has this identity, or includes that grant. Takes linear time."""
        return any(lease.identity == identity or identity[0] in lease.grant_ids for lease in self._deadlines)

    def cancellations(self, space_id: str) -> CancellationPoller:
        """Return the object that watches the client's deliveries and runs in a space."""
        if space_id not in self._cancellations:
            self._cancellations[space_id] = CancellationPoller(self.transport, space_id, self._apply_outcome)
        return self._cancellations[space_id]

    def begin(self, lease: Lease) -> Lease:
        """Start renewing a lease."""
        self._renewing.add(lease)
        if lease.message_id is not None:
            self.cancellations(lease.space_id).add(lease)
        self._watch(lease)
        self._schedule_next(lease)
        return lease

    async def begin_after_wait(self, lease: Lease) -> Lease:
        """Like `begin`, for a lease that was granted at an unknown time during a long poll.

        After a long wait, the lease is renewed first to establish its deadline. Raises that renewal's error if it
        fails.
        """
        if is_due(lease):
            lease.deadline = clock.now() + lease.seconds * VALID_SHARE  # sets the timeout of this renewal
            outcome = await self._send_renewal(lease, self._seconds_for(lease))
            if not isinstance(outcome, Renewal):
                raise outcome
            lease.note_renewed(outcome)
        return self.begin(lease)

    def set_grace(self, lease: Lease, seconds: float) -> None:
        """Set the grace period of a lease that may be tracked already."""
        lease.grace_seconds = seconds
        if lease in self._deadlines:
            self._watch(lease)

    def let_expire(self, lease: Lease) -> None:
        """Stop renewing a lease automatically, but still report its loss."""
        lease.grace_seconds = 0.0
        self.untrack(lease)
        self._watch(lease)

    def untrack(self, lease: Lease) -> None:
        """Stop renewing and monitoring a lease. During a release, the response shows whether it was lost."""
        self._renewing.discard(lease)
        if lease.message_id is not None:
            self.cancellations(lease.space_id).discard(lease)
        self._deadlines.discard(lease)
        self._due.discard(lease)

    def end(self, lease: Lease) -> None:
        """Mark a released or abandoned lease as ended, and stop tracking it."""
        lease.end()
        self.untrack(lease)

    async def finish[T](self, lease: Lease, send: Callable[[], Awaitable[T]], *, is_result: bool) -> T:
        """Send the idempotent request that reports the outcome of a lease's work, and end the lease.

        Renewal continues in the meantime. A result is retried through an outage for as long as the lease is valid.
        Raises LeaseLostError if it is lost, and then goes on offering a result from before the loss in the background.
        After any other error, the lease is still held.

        The cluster rejects renewals once it has the outcome, so only this request's own response can show a loss.
        """
        was_valid = not lease.is_lost

        def can_retry(error: RunstateError) -> bool:
            if not (is_result and _is_outage(error)):
                return False
            if was_valid and lease.is_lost:
                self._offer_late(lease, send)
            lease.raise_if_lost()
            logger.warning("failed to record the completion of %s, retrying: %s", lease.label, error)
            return True

        async def attempt() -> T:
            try:
                response = await send()
            except LeaseLostError as error:
                lease.lose(error)
                self.end(lease)
                raise lease.lost_error() from error
            self.end(lease)
            return response

        resume = self.begin if lease in self._renewing else self.let_expire
        lease.finishing = True
        try:
            return await retry(attempt, can_retry, FINISH_PAUSES)
        finally:
            lease.finishing = False
            if not lease.ended:
                resume(lease)  # reports a loss that was ignored in the meantime

    def _offer_late(self, lease: Lease, send: Callable[[], Awaitable[object]]) -> None:
        """Give up a lease, but keep sending its result. Without a leader, the cluster's lease clock stands still."""

        async def offer() -> None:
            until = asyncio.get_running_loop().time() + LATE_RESULT_SECONDS
            try:
                await retry(send, _is_outage, FINISH_PAUSES, until)
            except RunstateError as error:
                logger.warning("failed to record the result of %s, so it may run again: %s", lease.label, error)
            else:
                logger.info("recorded the result of %s after its lease was given up", lease.label)

        reason = LeaseLostError(f"{_NOT_RENEWED}. The client keeps trying to record the result.")
        logger.warning("%s was lost: %s", lease.label, reason)
        lease.lose(reason)
        self.end(lease)  # so that no nack overtakes the result
        private_loop().spawn(offer())

    async def renew(self, lease: Lease, seconds: int | None = None) -> None:
        """Renew a lease now. `seconds` also sets the duration of later renewals.

        Raises LeaseLostError, or the transient error that prevented the renewal.
        """
        lease.raise_if_lost()
        if lease.ended:
            return
        if seconds is not None:
            lease.is_stretchable = False
        requested = self._seconds_for(lease) if seconds is None else seconds
        if requested is not None and requested < lease.guaranteed_seconds and lease in self._renewing:
            self._schedule(lease, clock.now() + requested * RENEW_SHARE)  # sooner, in case this request fails
        outcome = await self._send_renewal(lease, requested)
        if isinstance(outcome, Renewal) and seconds is not None:
            lease.seconds = seconds
        self._apply_outcome(lease, outcome)
        if isinstance(outcome, RunstateError):
            raise lease.lost_error() if _is_final(outcome) else outcome
        lease.raise_if_lost()  # the response came too late

    async def renew_all(self) -> None:
        """Renew all automatically renewed leases now. On return, those that have expired are marked as lost."""
        await asyncio.gather(*[self.renew(lease) for lease in self._renewing], return_exceptions=True)

    def close(self, why: str) -> None:
        """Stop all renewals and mark every lease as lost, with `why` as the reason."""
        for lease in self._deadlines:
            logger.info("stopped renewing %s: %s", lease.label, why)
            self.untrack(lease)
            lease.lose(LeaseLostError(why))
        for task in self._tasks:
            task.cancel()
        if self._timer is not None:
            self._timer.cancel()

    def drop_in_child(self) -> None:
        """After a fork, mark every lease as lost in the child. They belong to the parent."""
        for lease in self._deadlines:
            lease.lose_in_child()

    # ------------------------------------------------------------------ scheduling

    def _watch(self, lease: Lease) -> None:
        self._deadlines.put(lease, lease.lost_at)
        self._arm(lease.lost_at)

    def _schedule(self, lease: Lease, at: float) -> None:
        self._due.put(lease, at)
        self._arm(at)

    def _schedule_next(self, lease: Lease) -> None:
        self._schedule(lease, lease.sent_at + lease.guaranteed_seconds * RENEW_SHARE * random.uniform(0.8, 1.0))

    def _arm(self, at: float) -> None:
        """Schedule a tick at `at` or within `TICK_SECONDS`, whichever is sooner."""
        now = clock.now()
        at = min(max(at, now), now + TICK_SECONDS)  # a tick for an earlier time would look like a stalled one
        if self._timer is not None:
            if self._timer_at <= at:
                return
            self._timer.cancel()
        self._timer_at = at
        self._timer = asyncio.get_running_loop().call_later(at - now, self._tick)

    def _tick(self) -> None:
        self._timer = None
        now = clock.now()
        while (first := self._deadlines.first()) and first[0] <= now:
            self._expire(first[1], now - self._timer_at)
        due: dict[str, list[Lease]] = {}
        while (first := self._due.first()) and first[0] - first[1].guaranteed_seconds * BATCH_WINDOW_SHARE <= now:
            self._due.discard(first[1])
            if first[1].signal.is_set():  # its holder gave it up, so let it expire
                self.untrack(first[1])
            else:
                due.setdefault(first[1].space_id, []).append(first[1])
        for leases in due.values():
            leases.sort(key=_seconds_left)  # each batch uses the timeouts of its most urgent lease
            for start in range(0, len(leases), BATCH_OPERATIONS):
                self._start(leases[start : start + BATCH_OPERATIONS])
        for heap in (self._due, self._deadlines):
            if (first := heap.first()) is not None:
                self._arm(first[0])

    def _expire(self, lease: Lease, stalled_seconds: float) -> None:
        if lease.finishing:
            self.untrack(lease)
        elif lease not in self._renewing:
            self._lose(lease, LeaseLostError("the lease was not renewed in time"))
        elif stalled_seconds < lease.seconds * RENEW_SHARE:
            removal = self.transport.explain_removal()
            self._lose(lease, LeaseLostError(f"{_NOT_RENEWED}. {removal}" if removal else _NOT_RENEWED))
        else:
            why = f"its renewals could not run for {stalled_seconds:.0f} s, and its lease is {lease.seconds} s"
            report(
                f"{lease.label} was lost: {why}. Probably a C call held the GIL, or the process was suspended. "
                "Use a longer lease, or make such calls in a subprocess."
            )
            self.untrack(lease)
            lease.lose(LeaseLostError(why))

    # ------------------------------------------------------------------ renewing

    def _start(self, leases: Sequence[Lease]) -> None:
        task = asyncio.get_running_loop().create_task(self._renew(leases))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _renew(self, leases: Sequence[Lease]) -> None:
        if len(leases) == 1:
            outcome = await self._send_renewal(leases[0], self._seconds_for(leases[0]), routine=True)
            self._apply_outcome(leases[0], outcome)
            return
        requested = {lease: self._seconds_for(lease) for lease in leases}
        operations = []
        for lease, seconds in requested.items():
            self._note_sent(lease, seconds)
            operations.append({"method": "POST", "path": lease.path, "body": _body(lease, seconds)})
        path = f"/v1/spaces/{leases[0].space_id}/batch"
        within = min(map(_seconds_left, leases))
        try:
            reply = await self.transport.renew(path, {"operations": operations}, within_seconds=within)
        except RunstateError as error:
            for lease, seconds in requested.items():
                lease.note_failed(seconds)
            for lease in leases:
                self._apply_outcome(lease, error)
            return
        for (lease, seconds), result in zip(requested.items(), reply.body["results"], strict=True):
            if result["status"] >= 400:
                lease.note_failed(seconds)
                self._apply_outcome(lease, refusal(result))
            else:
                self._apply_outcome(lease, _renewal(seconds, reply, result["body"]))

    def _seconds_for(self, lease: Lease) -> int | None:
        return lease.seconds_to_request(stretch=clock.now() < self._strained_until)

    async def _send_renewal(
        self, lease: Lease, seconds: int | None, *, routine: bool = False
    ) -> Renewal | RunstateError:
        """Send one renewal, and return its result or error. No caller waits for a `routine` one."""
        path = f"/v1/spaces/{lease.space_id}{lease.path}"
        body = _body(lease, seconds)
        self._note_sent(lease, seconds)  # first, because a shorter duration leaves less time
        within = _seconds_left(lease)
        try:
            if routine:
                reply = await self.transport.renew(path, body, within_seconds=within)
            else:
                low, high = ATTEMPT_SECONDS
                first = min(max(lease.seconds / 10, low), high)
                reply = await self.transport.request("POST", path, body, within_seconds=within, attempt_seconds=first)
        except RunstateError as error:
            lease.note_failed(seconds)
            return error
        return _renewal(seconds, reply, reply.body)

    def _note_sent(self, lease: Lease, seconds: int | None) -> None:
        lease.note_sent(seconds)
        if lease in self._deadlines:
            self._watch(lease)

    def _apply_outcome(self, lease: Lease, outcome: Renewal | RunstateError) -> None:
        if isinstance(outcome, Renewal):
            lease.note_renewed(outcome)
            if outcome.in_doubt or clock.now() - outcome.sent_at > SLOW_SECONDS:
                self._strained_until = clock.now() + STRAINED_SECONDS
            if lease in self._deadlines:
                self._watch(lease)
            if lease in self._renewing:
                self._schedule_next(lease)
        elif _is_final(outcome) and lease.finishing and lease in self._deadlines:
            self.let_expire(lease)
        elif _is_final(outcome):
            self._lose(lease, outcome)
        elif lease in self._renewing:
            logger.info("failed to renew %s, retrying: %s", lease.label, outcome)
            self._strained_until = clock.now() + STRAINED_SECONDS
            low, high = RETRY_SECONDS
            left = (lease.lost_at - clock.now()) / 4
            self._schedule(lease, clock.now() + min(max(left, low), high) * random.uniform(0.75, 1.0))

    def _lose(self, lease: Lease, reason: RunstateError) -> None:
        if lease in self._deadlines:
            # The cluster has no code for a task whose own run has ended, only this text.
            expected = (
                lease not in self._renewing or isinstance(reason, StoppedError) or "no longer needed" in str(reason)
            )
            logger.log(logging.INFO if expected else logging.WARNING, "%s was lost: %s", lease.label, reason)
            self.untrack(lease)
            lease.lose(reason)


def is_due(lease: Lease) -> bool:
    """Return whether a lease may be old enough to need a renewal."""
    return clock.now() > lease.sent_at + lease.seconds * RENEW_SHARE


def _body(lease: Lease, seconds: int | None) -> dict[str, Any]:
    return {**lease.body, **drop_none(leaseSeconds=seconds)}


def _renewal(seconds: int | None, reply: Reply, body: Mapping[str, Any]) -> Renewal:
    return Renewal(seconds, reply.sent_at, body["leaseExpiresAt"], reply.in_doubt)


def _seconds_left(lease: Lease) -> float:
    """Return the timeout of a renewal. In a grace period, each one gets at most the duration of the lease."""
    shortest, _ = ATTEMPT_SECONDS
    left = lease.deadline - clock.now()
    if left < shortest:
        left = min(lease.lost_at - clock.now(), lease.seconds)
    return max(left, shortest)


def _is_outage(error: RunstateError) -> bool:
    """An internal error would recur."""
    return is_transient(error) and not isinstance(error, InternalError)


def _is_final(error: RunstateError) -> bool:
    """Return whether retrying a renewal after this error can never succeed."""
    return 400 <= error.status < 500 and error.status != 429


class DeadlineHeap[T: Hashable]:
    """A min-heap with one deadline per item.

    Removed and rescheduled items leave stale entries. Compaction keeps memory proportional to the number of live items.
    """

    def __init__(self) -> None:
        self._times: dict[T, float] = {}
        self._entries: list[tuple[float, int, T]] = []  # an entry is stale unless its time matches `_times`
        self._numbers = itertools.count()

    def __len__(self) -> int:
        return len(self._times)

    def __iter__(self) -> Iterator[T]:
        return iter(list(self._times))

    def __contains__(self, item: T) -> bool:
        return item in self._times

    def put(self, item: T, at: float) -> None:
        """Add an item, or replace its deadline."""
        if self._times.get(item) != at:
            self._times[item] = at
            heapq.heappush(self._entries, (at, next(self._numbers), item))
            self._compact()

    def discard(self, item: T) -> None:
        """Remove an item if it is present."""
        if self._times.pop(item, None) is not None:
            self._compact()

    def first(self) -> tuple[float, T] | None:
        """Return the earliest deadline and its item, or None if the heap is empty."""
        while self._entries:
            at, _, item = self._entries[0]
            if self._times.get(item) == at:
                return at, item
            heapq.heappop(self._entries)
        return None

    def _compact(self) -> None:
        if len(self._entries) > 2 * len(self._times) + STALE_ENTRIES_SLACK:
            self._entries = [entry for entry in self._entries if self._times.get(entry[2]) == entry[0]]
            heapq.heapify(self._entries)
