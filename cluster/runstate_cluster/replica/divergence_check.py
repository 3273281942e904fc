"""Detect replicas that compute different outcomes from the same log.

The leader sends its applied index and chain digest (a running hash of all outcomes) with AppendEntries. A follower
whose digest differs at that index cannot know which node is right. It reports its digest to the leader and exits,
leaving its files for inspection. A leader exits if a majority reports the same digest and it differs from its own.

A restart recomputes the entries after the last snapshot. If the error is already in the snapshot, it is detected again
and the data directory must be replaced.
"""

from collections.abc import Callable

from runstate_cluster.raft.messages import DivergenceReport
from runstate_cluster.raft.quorum import Quorum
from runstate_cluster.runtime.fatal import Fatal
from runstate_cluster.runtime.metrics import Metrics

HISTORY_ENTRIES = 1024  # how many recent digests are kept for comparison


class DivergenceCheck:
    """Compares this node's chain digests with those of its peers.

    Args:
        fatal: Stops this node immediately. Used on the leader.
        report_and_exit: Called on a follower with (leader ID, index, own digest, reason). It stops serving, sends the
            report and then stops the node.
    """

    def __init__(
        self, quorum: Quorum, metrics: Metrics, fatal: Fatal, report_and_exit: Callable[[str, int, bytes, str], None]
    ) -> None:
        self._quorum = quorum
        self._metrics = metrics
        self._fatal = fatal
        self._report_and_exit = report_and_exit
        self._known: dict[int, bytes] = {}  # index -> digest, in ascending order
        self._pending: tuple[str, int, bytes] | None = None  # the leader's digest for an unapplied index
        self._reports: dict[tuple[int, bytes], set[str]] = {}  # on the leader: (index, digest) -> reporters
        self.latest: tuple[int, bytes] | None = None

    def on_applied(self, index: int, chain: bytes) -> None:
        self.latest = (index, chain)
        self._known[index] = chain
        if len(self._known) > HISTORY_ENTRIES:
            del self._known[next(iter(self._known))]
        if self._pending is not None and self._pending[1] <= index:
            leader_id, awaited_index, awaited_chain = self._pending
            self._pending = None
            self._compare(leader_id, awaited_index, awaited_chain)

    def on_restored(self, index: int, chain: bytes) -> None:
        """Restart the history from a loaded snapshot."""
        self._known.clear()
        self.on_applied(index, chain)

    def on_leader_digest(self, leader_id: str, index: int, chain: bytes) -> None:
        """Compare the leader's digest at `index`, now or once that entry is applied."""
        if self.latest is not None and index <= self.latest[0]:
            self._compare(leader_id, index, chain)
        elif self._pending is None or self._pending[0] != leader_id:
            self._pending = (leader_id, index, chain)

    def _compare(self, leader_id: str, index: int, chain: bytes) -> None:
        mine = self._known.get(index)
        if mine == chain:
            self._metrics.digest_index = index
        elif mine is not None:
            self._report_and_exit(
                leader_id,
                index,
                mine,
                f"this node and the leader {leader_id} differ after entry {index}: "
                f"{mine.hex()[:16]} here, {chain.hex()[:16]} there; keep the data directory for a bug report",
            )

    def on_report(self, node_id: str, frame: DivergenceReport) -> None:
        """Record a follower's report on the leader, and exit if a majority agrees against this node."""
        if self._known.get(frame.index) == frame.chain:
            return
        reporters = self._reports.setdefault((frame.index, frame.chain), set())
        reporters.add(node_id)
        if self._quorum.is_majority(reporters):
            self._fatal(
                f"the nodes {', '.join(sorted(reporters))} agree after entry {frame.index} and this leader differs; "
                "keep the data directory for a bug report"
            )
