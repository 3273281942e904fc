"""Keep the followers from starting an election while the leader's event loop is too busy to run an iteration.

A pass of the event loop that ends thousands of requests can outlast the election timeout. Such work calls `check`
between requests, which repeats the last heartbeat when an election is near.

A leader that cannot serve must still be replaced. It therefore repeats nothing while it waits for its disk, or after it
has committed nothing for STALLED_TIMEOUTS election timeouts.
"""

from runstate_cluster.raft.context import RaftContext
from runstate_cluster.raft.replication import Replication
from runstate_cluster.replica.sync_policy import SyncPolicy

SILENCE_SHARE = 0.6  # of the shortest election timeout; the rest is left for the gap between checks and for the network
STALLED_TIMEOUTS = 4  # times the longest election timeout


class KeepAlive:
    """Decides when a leader repeats its heartbeats."""

    def __init__(self, context: RaftContext, replication: Replication, sync_policy: SyncPolicy) -> None:
        self._state = context.state
        self._replication = replication
        self._sync_policy = sync_policy
        self._wall_clock = context.wall_clock
        self._flush = context.transport.flush
        self._silence_s = SILENCE_SHARE * context.min_timeout_s
        self._stalled_s = STALLED_TIMEOUTS * context.max_timeout_s
        self._due_at = float("inf")
        self._all_committed_at = float("-inf")

    def on_iteration(self, now: float) -> None:
        """Note the start of an iteration, which sends the heartbeats that are due."""
        self._due_at = now + self._silence_s
        if self._state.commit_index == self._state.last_index:
            self._all_committed_at = now

    def check(self, now: float) -> None:
        """Repeat the heartbeats if they are overdue."""
        if now < self._due_at or not self._state.is_leader or self._sync_policy.waits_for_disk:
            return
        if now - max(self._all_committed_at, self._replication.committed_at) > self._stalled_s:
            return
        self._due_at = now + self._silence_s
        self._replication.repeat_heartbeats(self._wall_clock.now_ms(now))
        self._flush()

    def close(self) -> None:
        self._due_at = float("inf")
