"""Do all nodes keep the same? Once a minute the leader puts a mark into the log; behind it every node takes an image,
and its content digest goes to the leader, who compares.

Chain digests (`runstate_cluster.replica.divergence_check`) say that outcomes were the same; these say that the records are, byte for byte. A node
that differs from what a majority has stops, loudly and with its files; so does a leader that is the odd one out. What
is wrong is in its image, where a restart would find it, so nothing starts on that directory any more. If no digest has
a majority although all have told theirs, nobody knows who is right and all stop.
"""

import logging
from collections.abc import Callable

from runstate_cluster.raft.messages import HashMismatch, HashReport
from runstate_cluster.raft.outbox import Outbox
from runstate_cluster.raft.proposal_queue import ProposalQueue
from runstate_cluster.raft.quorum import Quorum
from runstate_cluster.raft.state import RaftState
from runstate_cluster.runtime.fatal import Fatal
from runstate_cluster.transport.rollback_detection import REPLACE_DISK_ADVICE
from runstate_statemachine.membership.genesis import CHECKPOINT

MAX_CHECKPOINTS = 8  # marks that digests may still come for

log = logging.getLogger("cluster.contents")


class HashCheck:
    """tell_and_end: sends this frame to these nodes, then ends this node for the reason, soon.

    condemn: keeps for ever why no node may start on this data directory any more.
    leads: whether this node leads and has applied everything of the terms before.
    """

    def __init__(
        self,
        engine: RaftState,
        outbox: Outbox,
        quorum: Quorum,
        intake: ProposalQueue,
        end: Fatal,
        condemn: Callable[[str], None],
        leads: Callable[[], bool],
        tell_and_end: Callable[[list[str], HashMismatch, str], None],
        every_s: float,
        now: float,
    ) -> None:
        self._state = engine
        self._outbox = outbox
        self._quorum = quorum
        self._queue = intake
        self._fatal = end
        self._condemn = condemn
        self._is_active_leader = leads
        self._send_and_exit = tell_and_end
        self._every_s = every_s
        self._checkpoint_at = now
        self._unreported: tuple[int, bytes] | None = None  # this node's own, while it knows no leader
        self._digests: dict[int, dict[str, bytes]] = {}  # index of the mark to node to digest, at the leader

    # ------------------------------------------------------------------ the mark

    def tick(self) -> None:
        """Tell a digest that nobody could be told."""
        if self._unreported is not None:
            self._report(*self._unreported)

    def propose_if_due(self, now: float) -> None:
        """At the leader: put a mark into the log when it is time."""
        if now - self._checkpoint_at >= self._every_s and self._is_active_leader() and not self._queue.paused:
            self._checkpoint_at = now
            self._queue.append_alone(CHECKPOINT)

    def on_checkpoint(self, now: float) -> None:
        """A mark was applied."""
        self._checkpoint_at = now

    # ------------------------------------------------------------------ digests

    def on_digest(self, index: int, digest: bytes) -> None:
        """This node's image behind the mark at index is durable."""
        self._report(index, digest)

    def _report(self, index: int, digest: bytes) -> None:
        engine = self._state
        self._unreported = None
        if engine.is_leader:
            self._record(engine.node_id, index, digest)
        elif engine.leader_id is not None and engine.is_connected(engine.leader_id):
            self._outbox.put(engine.leader_id, HashReport(engine.term, index, digest, self._quorum.incarnation))
        else:
            self._unreported = (index, digest)

    def on_content(self, node_id: str, frame: HashReport) -> None:
        if self._state.is_leader and self._quorum.is_voter(node_id, frame.incarnation):
            self._record(node_id, frame.index, frame.digest)

    def _record(self, node_id: str, index: int, digest: bytes) -> None:
        told = self._digests.setdefault(index, {})
        told[node_id] = digest
        while len(self._digests) > MAX_CHECKPOINTS:
            del self._digests[min(self._digests)]
        for right in set(told.values()):
            if self._quorum.is_majority(node for node, other in told.items() if other == right):
                self._stop_diverged(index, right, [node for node, other in sorted(told.items()) if other != right])
                return
        if told.keys() >= self._quorum.members.keys():
            self._stop_all(index)

    def _stop_diverged(self, index: int, right: bytes, wrong: list[str]) -> None:
        me = self._state.node_id
        for node_id in wrong:
            if node_id != me:
                log.error("%s keeps other records than the majority after entry %d: it is told to stop", node_id, index)
                self._outbox.put(node_id, HashMismatch(self._state.term, index, right))
        if me in wrong:
            self._condemn_and_exit(f"this leader keeps other records than the majority after entry {index}")

    def _stop_all(self, index: int) -> None:
        others = [node for node in sorted(self._quorum.members) if node != self._state.node_id]
        self._send_and_exit(
            others,
            HashMismatch(self._state.term, index, b""),
            f"no two nodes keep the same records after entry {index}: nobody knows who is right, all stop; the data "
            "directories are left as they are",
        )

    def on_differs(self, node_id: str, frame: HashMismatch) -> None:
        """The leader compared."""
        if frame.term != self._state.term or node_id != self._state.leader_id:
            return
        if frame.right:
            self._condemn_and_exit(f"this node keeps other records than the majority after entry {frame.index}")
        self._fatal(
            f"no two nodes keep the same records after entry {frame.index}: nobody knows who is right; the data "
            "directory is left as it is"
        )

    def _condemn_and_exit(self, reason: str) -> None:
        reason = f"{reason}; the data directory is left as it is: {REPLACE_DISK_ADVICE}"
        self._condemn(reason)
        self._fatal(reason)
