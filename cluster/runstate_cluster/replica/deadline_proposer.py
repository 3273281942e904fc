"""What the leader does without being asked: it proposes an entry when the machine has due work, and next times of
timers when some ask for them (`runstate_cluster.replica.cron_scheduler`).

The machine works off what is due at every entry; when nothing else is on its way, the leader proposes an empty one at
the moment the earliest item is reached. At most one such entry is outstanding. If one changed nothing although work was
due, a defect stands in the way: the pause doubles up to a second, and an alarm is counted.
"""

from collections.abc import Callable

from runstate_cluster.raft.clocks import LeaseClock, WallClock
from runstate_cluster.raft.proposal_queue import ProposalQueue
from runstate_cluster.replica.cron_scheduler import CronScheduler
from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.runtime.metrics import Metrics
from runstate_statemachine.machine import ApplyResult, Machine

MIN_BACKOFF_S = 0.01
MAX_BACKOFF_S = 1.0


class DeadlineProposer:
    """is_leader: whether this node leads and has applied the no-op of its leadership."""

    def __init__(
        self,
        machine: Machine,
        intake: ProposalQueue,
        lease_clock: LeaseClock,
        wall_clock: WallClock,
        metrics: Metrics,
        leads: Callable[[], bool],
        points: Failpoints,
    ) -> None:
        self._machine = machine
        self._queue = intake
        self._lease_clock = lease_clock
        self._wall_clock = wall_clock
        self._metrics = metrics
        self._cron = CronScheduler(machine, intake, points)
        self._is_active_leader = leads
        self._not_before = float("-inf")
        self._backoff_s = 0.0
        self._outstanding = False

    def due_at(self) -> float:
        """The monotonic reading at which an entry should be proposed; infinity when nothing is due or not by us."""
        return min(self._next_deadline_at(), self._cron.due_at()) if self._is_active_leader() else float("inf")

    def _is_due(self, now: float) -> bool:
        return self._next_deadline_at() <= now and self._machine.is_due(
            self._lease_clock.now_ms(now), self._wall_clock.now_ms(now)
        )

    def _next_deadline_at(self) -> float:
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

    def step(self, now: float) -> None:
        """Propose next times if some are asked for, and an empty entry if work is due and no other one will do it."""
        if not self._is_active_leader():
            return
        self._cron.step(now)
        if self._queue.is_idle and not self._queue.paused and self._is_due(now):
            self._outstanding = True
            self._queue.append_empty()

    def on_applied(self, applied: ApplyResult, now: float) -> None:
        """An entry was applied here."""
        if not self._outstanding:
            return
        if applied.outcomes:
            return  # another entry; ours follows
        self._outstanding = False
        if applied.touched:
            self._backoff_s, self._not_before = 0.0, now
            return
        self._backoff_s = min(max(2 * self._backoff_s, MIN_BACKOFF_S), MAX_BACKOFF_S)
        self._not_before = now + self._backoff_s
        self._metrics.due_stalls += 1

    def reset(self) -> None:
        """This node leads no more, or anew."""
        self._outstanding = False
        self._cron.reset()
        self._backoff_s, self._not_before = 0.0, float("-inf")
