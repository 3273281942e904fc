"""The state hash check: verify periodically that all nodes store the same records.

Once a minute the leader appends a checkpoint entry (`cluster.image-here`). Each node writes a snapshot at exactly that
entry and reports its digest to the leader. This compares the records byte for byte, whereas `replica.divergence_check`
compares the outcomes of operations.

A node that differs from the majority exits, even if it is the leader. Its data directory is preserved but permanently
disabled, because a restart would load the same records. If all nodes have reported and no digest has a majority, the
correct state is unknown and all nodes exit.
"""

import logging
from collections.abc import Callable

from runstate_cluster.raft.context import RaftContext
from runstate_cluster.raft.messages import HashMismatch, HashReport
from runstate_cluster.raft.proposal_queue import ProposalQueue
from runstate_cluster.transport.rollback_detection import REPLACE_DISK_ADVICE
from runstate_statemachine.membership.genesis import CHECKPOINT

MAX_CHECKPOINTS = 8  # recent checkpoints for which reports are accepted

log = logging.getLogger("cluster.contents")


class HashCheck:
    """One node's part in the state hash check.

    Args:
        condemn: Permanently disables the data directory and records the reason.
        send_and_exit: Sends a final message to the given nodes, then stops this node with the given reason.
        every_s: Interval between checkpoints.
    """

    def __init__(
        self,
        context: RaftContext,
        queue: ProposalQueue,
        condemn: Callable[[str], None],
        send_and_exit: Callable[[list[str], HashMismatch, str], None],
        every_s: float,
    ) -> None:
        self._state = context.state
        self._outbox = context.outbox
        self._quorum = context.quorum
        self._queue = queue
        self._fatal = context.fatal
        self._condemn = condemn
        self._is_active_leader = context.is_active_leader
        self._send_and_exit = send_and_exit
        self._every_s = every_s
        self._checkpoint_at = context.clocks.monotonic()
        self._unreported: tuple[int, bytes] | None = None  # held until a leader is reachable
        self._digests: dict[int, dict[str, bytes]] = {}  # on the leader: checkpoint index -> node -> digest

    # ------------------------------------------------------------------ checkpoints

    def tick(self) -> None:
        """Retry reporting a digest for which no leader was reachable."""
        if self._unreported is not None:
            self._report(*self._unreported)

    def propose_if_due(self, now: float) -> None:
        """On the leader, append a checkpoint entry if the interval has passed."""
        if now - self._checkpoint_at >= self._every_s and self._is_active_leader() and not self._queue.paused:
            self._checkpoint_at = now
            self._queue.append_alone(CHECKPOINT)

    def on_checkpoint(self, now: float) -> None:
        """Restart the interval when a checkpoint entry is applied."""
        self._checkpoint_at = now

    # ------------------------------------------------------------------ digests

    def on_digest(self, index: int, digest: bytes) -> None:
        """Report this node's digest once its snapshot at the checkpoint `index` is durable."""
        self._report(index, digest)

    def _report(self, index: int, digest: bytes) -> None:
        state = self._state
        self._unreported = None
        if state.is_leader:
            self._record(state.node_id, index, digest)
        elif state.leader_id is not None and state.is_connected(state.leader_id):
            self._outbox.put(state.leader_id, HashReport(state.term, index, digest, self._quorum.incarnation))
        else:
            self._unreported = (index, digest)

    def on_content(self, node_id: str, frame: HashReport) -> None:
        if self._state.is_leader and self._quorum.is_voter(node_id, frame.incarnation):
            self._record(node_id, frame.index, frame.digest)

    def _record(self, node_id: str, index: int, digest: bytes) -> None:
        digests = self._digests.setdefault(index, {})
        digests[node_id] = digest
        while len(self._digests) > MAX_CHECKPOINTS:
            del self._digests[min(self._digests)]
        for expected in set(digests.values()):
            if self._quorum.is_majority(node for node, other in digests.items() if other == expected):
                self._stop_diverged(
                    index, expected, [node for node, other in sorted(digests.items()) if other != expected]
                )
                return
        if digests.keys() >= self._quorum.members.keys():
            self._stop_all(index)

    def _stop_diverged(self, index: int, expected: bytes, diverged: list[str]) -> None:
        me = self._state.node_id
        for node_id in diverged:
            if node_id != me:
                log.error(
                    "state hash mismatch at entry %d: %s differs from the majority; stopping that node", index, node_id
                )
                self._outbox.put(node_id, HashMismatch(self._state.term, index, expected))
        if me in diverged:
            self._condemn_and_exit(f"state hash mismatch at entry {index}: this leader differs from the majority")

    def _stop_all(self, index: int) -> None:
        others = [node for node in sorted(self._quorum.members) if node != self._state.node_id]
        self._send_and_exit(
            others,
            HashMismatch(self._state.term, index, b""),
            f"state hash mismatch at entry {index}: no majority agrees, so all nodes are stopping; the data "
            "directories are preserved",
        )

    def on_differs(self, node_id: str, frame: HashMismatch) -> None:
        """Exit when the current leader reports a mismatch. An empty `frame.right` means that no majority agrees."""
        if frame.term != self._state.term or node_id != self._state.leader_id:
            return
        if frame.right:
            self._condemn_and_exit(f"state hash mismatch at entry {frame.index}: this node differs from the majority")
        self._fatal(f"state hash mismatch at entry {frame.index}: no majority agrees; the data directory is preserved")

    def _condemn_and_exit(self, reason: str) -> None:
        reason = f"{reason}; the data directory is preserved; {REPLACE_DISK_ADVICE}"
        self._condemn(reason)
        self._fatal(reason)
