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
from runstate_statemachine.primitives.timers.cron_scheduling import asking, schedule_operation

AT_ONCE = 32  # next times in one entry; each takes some 0.1 ms to work out, a line of rare days 10 ms
AGAIN_S = 60.0  # until a line that could not be read is looked at again

TOLD = failpoints.declare(
    "leader.schedule", "the leader has put next times of timers into its log, unsynced and unsent"
)

log = logging.getLogger("cluster.schedules")


class Log(Protocol):
    """What `runstate_cluster.raft.proposal_queue.Intake` is to this."""

    paused: bool

    def append_own(self, operations: list[bytes]) -> int: ...


class Schedules:
    def __init__(self, machine: Machine, intake: Log, points: failpoints.Failpoints) -> None:
        self._machine = machine
        self._intake = intake
        self._points = points
        self._proposed_index = 0  # of the latest entry of next times
        self._unreadable: dict[str, float] = {}  # timer to when it is looked at again
        self._looked_index = -1  # at the state of which entry `due_at` looked, and what it found there
        self._asked_at = float("inf")

    def due_at(self) -> float:
        """At the leader: the monotonic reading at which there is something to say; infinity for not before an entry."""
        index = self._machine.index
        if self._proposed_index > index:
            return float("inf")
        if self._looked_index != index:
            self._looked_index = index
            asked = islice(asking(self._machine.store), len(self._unreadable) + 1)
            times = (self._unreadable.get(timer.id, float("-inf")) for timer in asked)
            self._asked_at = min(times, default=float("inf"))
        return self._asked_at

    def turn(self, now: float) -> None:
        """Only at a leader that has applied everything of the terms before."""
        if self._intake.paused or self.due_at() > now:
            return
        operations: list[bytes] = []
        for timer in islice(asking(self._machine.store), len(self._unreadable) + AT_ONCE):
            if self._unreadable.get(timer.id, now) > now or len(operations) == AT_ONCE:
                continue
            assert timer.recurrence is not None, timer
            assert timer.after_ms is not None, timer
            line, zone = timer.recurrence.cron or "", timer.recurrence.time_zone or ""
            try:
                operations.append(schedule_operation(timer, cron.next_ms(line, zone, timer.after_ms)))
            except cron.CronError as error:
                log.error("timer %s has no next time, because this node cannot work it out: %s", timer.id, error)
                self._unreadable[timer.id] = now + AGAIN_S
                self._looked_index = -1
        if operations:
            self._proposed_index = self._intake.append_own(operations)
            self._points.reach(TOLD)

    def stop(self) -> None:
        """This node leads no more, or anew."""
        self._proposed_index = 0
        self._unreadable.clear()
        self._looked_index = -1
