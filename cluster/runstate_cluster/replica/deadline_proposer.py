"""What the leader does without being asked: it proposes an entry when the machine has due work, and next times of
timers when some ask for them (`runstate_cluster.replica.cron_scheduler`).

The machine works off what is due at every entry; when nothing else is on its way, the leader proposes an empty one at
the moment the earliest item is reached. At most one such entry is outstanding. If one changed nothing although work was
due, a defect stands in the way: the pause doubles up to a second, and an alarm is counted.
"""

from collections.abc import Callable

from runstate_cluster.raft.clocks import LeaseClock, WallClock
from runstate_cluster.raft.proposal_queue import Intake
from runstate_cluster.replica.cron_scheduler import Schedules
from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.runtime.metrics import Metrics
from runstate_statemachine.machine import Applied, Machine

FIRST_PAUSE_S = 0.01
LONGEST_PAUSE_S = 1.0


class Duties:
    """is_leader: whether this node leads and has applied the no-op of its leadership."""

    def __init__(
        self,
        machine: Machine,
        intake: Intake,
        lease_clock: LeaseClock,
        wall_clock: WallClock,
        metrics: Metrics,
        leads: Callable[[], bool],
        points: Failpoints,
    ) -> None:
        self._machine = machine
        self._intake = intake
        self._lease_clock = lease_clock
        self._wall_clock = wall_clock
        self._metrics = metrics
        self._schedules = Schedules(machine, intake, points)
        self._leads = leads
        self._not_before = float("-inf")
        self._pause_s = 0.0
        self._outstanding = False

    def due_at(self) -> float:
        """The monotonic reading at which an entry should be proposed; infinity when nothing is due or not by us."""
        return min(self._work_at(), self._schedules.due_at()) if self._leads() else float("inf")

    def _is_due(self, now: float) -> bool:
        return self._work_at() <= now and self._machine.is_due(
            self._lease_clock.now_ms(now), self._wall_clock.now_ms(now)
        )

    def _work_at(self) -> float:
        """The same of due work alone, at the leader. It may be too early, and nothing is due then (`is_due`)."""
        if self._outstanding:
            return float("inf")
        lease_ms, wall_ms = self._machine.not_due_before_ms
        at = float("inf")
        if lease_ms is not None:
            at = self._lease_clock.reaches_at(lease_ms)
        if wall_ms is not None:
            at = min(at, self._wall_clock.reaches_at(wall_ms))
        return max(at, self._not_before)

    def turn(self, now: float) -> None:
        """Propose next times if some are asked for, and an empty entry if work is due and no other one will do it."""
        if not self._leads():
            return
        self._schedules.turn(now)
        if self._intake.is_idle and not self._intake.paused and self._is_due(now):
            self._outstanding = True
            self._intake.append_empty()

    def on_applied(self, applied: Applied, now: float) -> None:
        """An entry was applied here."""
        if not self._outstanding:
            return
        if applied.outcomes:
            return  # another entry; ours follows
        self._outstanding = False
        if applied.touched:
            self._pause_s, self._not_before = 0.0, now
            return
        self._pause_s = min(max(2 * self._pause_s, FIRST_PAUSE_S), LONGEST_PAUSE_S)
        self._not_before = now + self._pause_s
        self._metrics.due_stalls += 1

    def stop(self) -> None:
        """This node leads no more, or anew."""
        self._outstanding = False
        self._schedules.stop()
        self._pause_s, self._not_before = 0.0, float("-inf")
