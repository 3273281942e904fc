"""On the leader, compute the next firing times of cron timers and append them to the log.

The state machine records which timers need a time (`runstate_statemachine.primitives.timers.cron_scheduling`), so a new
leader continues where the previous one stopped. At most one such entry is in flight. Each operation identifies the
firing that it follows, so duplicates take effect once. Batches are small because the work runs on the event loop.

This node may fail to parse an expression that a node with another release or other zone data accepted. That timer keeps
waiting, and is retried after RETRY_S and by the next leader.
"""

import logging
from itertools import islice
from typing import Protocol

from msgspec import UNSET

from runstate_cluster.replica.schedulers import cron
from runstate_cluster.runtime import failpoints
from runstate_statemachine.machine import Machine
from runstate_statemachine.primitives.timers.cron_scheduling import awaiting_schedule, schedule_operation

BATCH_SIZE = 32  # firing times per entry; each takes about 0.1 ms to compute, or 10 ms for rare dates
RETRY_S = 60.0  # delay before retrying an expression that failed to parse

SCHEDULE_APPENDED = failpoints.declare(
    "leader.schedule", "the leader has appended cron firing times, but not synced or sent them"
)

log = logging.getLogger("cluster.schedules")


class EntryAppender(Protocol):
    """The part of `ProposalQueue` that the scheduler uses."""

    paused: bool

    def append_internal(self, operations: list[bytes]) -> int: ...


class CronScheduler:
    """Supplies firing times to the cron timers that are waiting for one."""

    def __init__(self, machine: Machine, queue: EntryAppender, points: failpoints.Failpoints) -> None:
        self._machine = machine
        self._queue = queue
        self._failpoints = points
        self._proposed_index = 0  # the latest entry of firing times
        self._retry_at: dict[str, float] = {}  # timer ID -> monotonic time of the next attempt
        self._cached_index = -1  # the applied index for which `_cached_due_at` is valid
        self._cached_due_at = float("inf")

    def due_at(self) -> float:
        """Return the monotonic time at which `step` has work, or infinity if it has none until the next entry."""
        index = self._machine.index
        if self._proposed_index > index:
            return float("inf")
        if self._cached_index != index:
            self._cached_index = index
            waiting = islice(awaiting_schedule(self._machine.store), len(self._retry_at) + 1)
            times = (self._retry_at.get(timer.id, float("-inf")) for timer in waiting)
            self._cached_due_at = min(times, default=float("inf"))
        return self._cached_due_at

    def step(self, now: float) -> None:
        """Append one batch of firing times. Call only on a leader that has applied its no-op entry."""
        if self._queue.paused or self.due_at() > now:
            return
        operations: list[bytes] = []
        for timer in islice(awaiting_schedule(self._machine.store), len(self._retry_at) + BATCH_SIZE):
            if self._retry_at.get(timer.id, now) > now or len(operations) == BATCH_SIZE:
                continue
            assert timer.recurrence is not None, timer
            assert timer.after_ms is not None, timer
            expression, zone = timer.recurrence.cron or "", timer.recurrence.time_zone or ""
            try:
                at_ms = cron.next_ms(expression, zone, timer.after_ms)
                offset_ms = 0
                if at_ms is not None and timer.task is not UNSET and self._machine.feature_level >= 9:
                    offset_ms = cron.offset_ms(zone, at_ms)
                operations.append(schedule_operation(timer, at_ms, offset_ms))
            except cron.CronError as error:
                log.error("failed to compute the next firing time of timer %s, will retry: %s", timer.id, error)
                self._retry_at[timer.id] = now + RETRY_S
                self._cached_index = -1
        if operations:
            self._proposed_index = self._queue.append_internal(operations)
            self._failpoints.reach(SCHEDULE_APPENDED)

    def reset(self) -> None:
        """Clear the state when this node gains or loses leadership."""
        self._proposed_index = 0
        self._retry_at.clear()
        self._cached_index = -1
