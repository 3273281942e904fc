"""The leader's part in timers with a cron line: it works out when they come next and says so in the log.

Which timers ask is in the machine's state (`runstate_statemachine.primitives.timers.cron_scheduling`), so a new leader sees what the one before did not
say. At most one entry of next times is on its way, and each answer names the question: what two leaders say, or one
says twice, counts once. A few at a time, for the work is done on the loop.

A line that this node cannot read was read by the node that took it, of another release or with other zone data. The
timer goes on asking, and is looked at again now and then and by the next leader.
"""

import logging
from itertools import islice
from typing import Protocol

from runstate_cluster.replica import cron
from runstate_cluster.runtime import failpoints
from runstate_statemachine.machine import Machine
from runstate_statemachine.primitives.timers.cron_scheduling import awaiting_schedule, schedule_operation

BATCH_SIZE = 32  # next times in one entry; each takes some 0.1 ms to work out, a line of rare days 10 ms
RETRY_S = 60.0  # until a line that could not be read is looked at again

SCHEDULE_APPENDED = failpoints.declare(
    "leader.schedule", "the leader has put next times of timers into its log, unsynced and unsent"
)

log = logging.getLogger("cluster.schedules")


class EntryAppender(Protocol):
    """What `runstate_cluster.raft.proposal_queue.Intake` is to this."""

    paused: bool

    def append_internal(self, operations: list[bytes]) -> int: ...


class CronScheduler:
    def __init__(self, machine: Machine, intake: EntryAppender, points: failpoints.Failpoints) -> None:
        self._machine = machine
        self._queue = intake
        self._failpoints = points
        self._proposed_index = 0  # of the latest entry of next times
        self._retry_at: dict[str, float] = {}  # timer to when it is looked at again
        self._cached_index = -1  # at the state of which entry `due_at` looked, and what it found there
        self._cached_due_at = float("inf")

    def due_at(self) -> float:
        """At the leader: the monotonic reading at which there is something to say; infinity for not before an entry."""
        index = self._machine.index
        if self._proposed_index > index:
            return float("inf")
        if self._cached_index != index:
            self._cached_index = index
            asked = islice(awaiting_schedule(self._machine.store), len(self._retry_at) + 1)
            times = (self._retry_at.get(timer.id, float("-inf")) for timer in asked)
            self._cached_due_at = min(times, default=float("inf"))
        return self._cached_due_at

    def step(self, now: float) -> None:
        """Only at a leader that has applied everything of the terms before."""
        if self._queue.paused or self.due_at() > now:
            return
        operations: list[bytes] = []
        for timer in islice(awaiting_schedule(self._machine.store), len(self._retry_at) + BATCH_SIZE):
            if self._retry_at.get(timer.id, now) > now or len(operations) == BATCH_SIZE:
                continue
            assert timer.recurrence is not None, timer
            assert timer.after_ms is not None, timer
            line, zone = timer.recurrence.cron or "", timer.recurrence.time_zone or ""
            try:
                operations.append(schedule_operation(timer, cron.next_ms(line, zone, timer.after_ms)))
            except cron.CronError as error:
                log.error("timer %s has no next time, because this node cannot work it out: %s", timer.id, error)
                self._retry_at[timer.id] = now + RETRY_S
                self._cached_index = -1
        if operations:
            self._proposed_index = self._queue.append_internal(operations)
            self._failpoints.reach(SCHEDULE_APPENDED)

    def reset(self) -> None:
        """This node leads no more, or anew."""
        self._proposed_index = 0
        self._retry_at.clear()
        self._cached_index = -1
