"""On the leader, propose entries when deadlines pass and when cron timers need a firing time (`cron_scheduler`).

The state machine processes expired deadlines with every entry. If no other entry is in flight when the earliest
deadline passes, the leader proposes an empty one. At most one such entry is outstanding. If it changes nothing, an
internal error is blocking progress: the leader backs off exponentially up to a second, and counts `due_stalls`.
"""

from runstate_cluster.raft.context import RaftContext
from runstate_cluster.raft.proposal_queue import ProposalQueue
from runstate_cluster.replica.schedulers.cron_scheduler import CronScheduler
from runstate_statemachine.machine import ApplyResult

MIN_BACKOFF_S = 0.01
MAX_BACKOFF_S = 1.0


class DeadlineProposer:
    """Keeps time moving in the state machine while the cluster is idle."""

    def __init__(self, context: RaftContext, queue: ProposalQueue) -> None:
        self._machine = context.machine
        self._queue = queue
        self._lease_clock = context.lease_clock
        self._wall_clock = context.wall_clock
        self._metrics = context.metrics
        self._cron = CronScheduler(context.machine, queue, context.failpoints)
        self._is_active_leader = context.is_active_leader
        self._not_before = float("-inf")
        self._backoff_s = 0.0
        self._outstanding = False

    def due_at(self) -> float:
        """Return the monotonic time at which to propose an entry, or infinity on a follower or if nothing is due."""
        return min(self._next_deadline_at(), self._cron.due_at()) if self._is_active_leader() else float("inf")

    def _is_due(self, now: float) -> bool:
        return self._next_deadline_at() <= now and self._machine.is_due(
            self._lease_clock.now_ms(now), self._wall_clock.now_ms(now)
        )

    def _next_deadline_at(self) -> float:
        """Return a lower bound on the monotonic time of the next deadline. `_is_due` makes the exact check."""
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
        """Propose any cron firing times, and an empty entry if a deadline has passed and the queue is idle."""
        if not self._is_active_leader():
            return
        self._cron.step(now)
        if self._queue.is_idle and not self._queue.paused and self._is_due(now):
            self._outstanding = True
            self._queue.append_empty()

    def on_applied(self, applied: ApplyResult, now: float) -> None:
        """Update the backoff once the outstanding empty entry has been applied."""
        if not self._outstanding:
            return
        if applied.outcomes:
            return  # not the empty entry, which comes later
        self._outstanding = False
        if applied.touched:
            self._backoff_s, self._not_before = 0.0, now
            return
        self._backoff_s = min(max(2 * self._backoff_s, MIN_BACKOFF_S), MAX_BACKOFF_S)
        self._not_before = now + self._backoff_s
        self._metrics.due_stalls += 1

    def reset(self) -> None:
        """Clear the state when this node gains or loses leadership."""
        self._outstanding = False
        self._cron.reset()
        self._backoff_s, self._not_before = 0.0, float("-inf")
