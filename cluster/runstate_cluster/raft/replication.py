"""Send the leader's log to the followers, with flow control (Raft paper, sections 5.3 and 5.4.2).

PySyncObj keeps the match indexes and applies the commit rule (`syncobj/consensus.py`).

Entries are pipelined, up to WINDOW_BYTES and WINDOW_FRAMES per follower. A follower with a full window gets only
heartbeats, so a slow follower costs no extra memory. After a rejection, the leader probes with one frame at a time
until the logs match.

Every frame, to any follower, carries the next round number. A response to round r proves that the follower still
accepted this leader after r was sent. ReadIndex and check-quorum rely on this.

Invariants:

- A match index only rises within a term, and is lower than the next index.
- Only entries of the current term are committed by counting replicas. Only voters count, and the leader counts only its
  durable entries.
- A rejection below the match index is ignored if it is older than the response that set the match index. If it is
  newer, the follower's disk has lost acknowledged entries, and the leader expels the follower.
"""

import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TypeAlias

from msgspec import structs

from runstate_cluster.raft.context import RaftContext
from runstate_cluster.raft.messages import AppendEntries, AppendResponse, Expulsion
from runstate_cluster.raft.state import GENESIS_INDEX
from runstate_cluster.raft.syncobj.consensus import Consensus
from runstate_cluster.runtime import failpoints
from runstate_cluster.runtime.fatal import InvariantViolation
from runstate_cluster.runtime.interfaces import MemoryReading

SENT = failpoints.declare("leader.sent", "entries were sent to one follower but not to the others")

WINDOW_BYTES = 4 << 20
WINDOW_FRAMES = 64
MAX_FRAME_ENTRIES = 4096
COMMIT_NOTICE_DELAY_S = 0.005  # how long a commit notification waits for an entry to piggyback on
MAX_FRAME_BYTES = 1 << 20  # a larger entry is sent in a frame of its own

log = logging.getLogger("cluster.replication")


# The `members`, `exhausted` and `memory` fields of AppendEntries.
ClusterReport: TypeAlias = tuple[
    dict[str, tuple[int, int | None, int | None]] | None, str | None, dict[str, MemoryReading] | None
]
NO_REPORT: ClusterReport = (None, None, None)


@dataclass
class Progress:
    """The leader's replication state for one follower in the current term."""

    consensus: Consensus
    node_id: str
    next_index: int
    match_round: int = 0  # round of the response that set the match index
    incarnation: int | None = None
    responded_round: int = 0
    responded_at: float = float("-inf")
    probing: bool = True
    expelled: bool = False  # it lost acknowledged entries, and does not count until its disk is replaced
    ignored_round: int = 0  # rejections up to this round are stale
    sent_at: float = float("-inf")
    sent_commit: int = 0
    free_bytes: int | None = None  # as last reported
    memory: MemoryReading | None = None  # as last reported
    awaited_index: int = 0  # a caller on the follower is waiting for this entry
    in_flight: deque[tuple[int, int]] = field(default_factory=deque)  # (round, bytes) of frames with entries
    in_flight_bytes: int = 0
    last_frame: AppendEntries | None = None  # the last one that asked for a response

    @property
    def match_index(self) -> int:
        return self.consensus.match_index(self.node_id)

    def clear_in_flight(self) -> None:
        self.in_flight.clear()
        self.in_flight_bytes = 0


class Replication:
    """The leader's side of log replication.

    Args:
        digest: Returns this node's latest chain digest, with its index.
        cluster_report: Returns the report on all members for the next frame to a follower.
        on_snapshot_needed: Called for a follower whose next entry has been compacted.
    """

    def __init__(
        self,
        context: RaftContext,
        *,
        digest: Callable[[], tuple[int, bytes] | None],
        cluster_report: Callable[[str, float], ClusterReport],
        on_snapshot_needed: Callable[[str, float], None],
    ) -> None:
        self._state = context.state
        self._outbox = context.outbox
        self._quorum = context.quorum
        self._clocks = context.clocks
        self._lease_clock = context.lease_clock
        self._wall_clock = context.wall_clock
        self._failpoints = context.failpoints
        self._digest = digest
        self._cluster_report = cluster_report
        self.on_snapshot_needed = on_snapshot_needed
        self._heartbeat_due_s = 0.9 * context.heartbeat_s  # the tick can fire slightly early
        self.round = 0
        self.committed_at = float("-inf")  # when the commit index last rose
        # When `notify_commit` is next due, or infinity if all followers know the commit index.
        self.commit_notice_at = float("inf")
        self.progress: dict[str, Progress] = {}

    # ------------------------------------------------------------------ leadership

    def start_leading(self) -> None:
        """Reset the progress of all followers. The no-op entry must already be in the log."""
        self.round = 0
        self.progress = {peer: self._new_progress(peer, self._state.no_op_index) for peer in self._state.peer_ids}

    def on_peers_changed(self) -> None:
        """On the leader, start replicating to new peers and stop for removed ones."""
        if self._state.is_leader:
            self.progress = {
                peer: self.progress.get(peer) or self._new_progress(peer, self._state.last_index + 1)
                for peer in self._state.peer_ids
            }

    def _new_progress(self, node_id: str, next_index: int) -> Progress:
        self._state.consensus.reset_match_index(node_id)
        return Progress(self._state.consensus, node_id, next_index)

    def stop_leading(self) -> None:
        self.progress = {}
        self.commit_notice_at = float("inf")

    def on_connection_reset(self, node_id: str) -> None:
        """Probe again from the last known match, because frames in flight may have been lost."""
        progress = self.progress.get(node_id)
        if progress is not None:
            self._probe_from(progress, progress.match_index + 1 if progress.match_index else progress.next_index)

    def _probe_from(self, progress: Progress, next_index: int) -> None:
        progress.next_index = next_index
        progress.probing = True
        progress.ignored_round = self.round
        progress.clear_in_flight()
        progress.sent_at = float("-inf")

    # ------------------------------------------------------------------ sending

    def send(self, now: float, broadcast: bool = False) -> None:
        """Send missing entries within each follower's window, and any heartbeats that are due.

        With `broadcast`, every connected follower gets a frame, which starts a ReadIndex round.
        """
        for node_id, progress in self.progress.items():
            if not self._state.is_connected(node_id):
                continue
            sent = False
            if progress.incarnation is not None and self.needs_snapshot(node_id):  # it has responded in this term
                self.on_snapshot_needed(node_id, now)
            while self._has_more(progress) and self._has_window(progress):
                if not self._send_entries(node_id, progress, now):
                    break
                sent = True
            if not sent and (broadcast or now - progress.sent_at >= self._heartbeat_due_s):
                self._send_empty(node_id, progress, now, quiet=False)

    def repeat_heartbeats(self, wall_now_ms: int) -> None:
        """Send each follower its last frame again, without entries. This changes no state, so it is safe at any time.

        The frame keeps its round, so the response confirms no read that arrived after the original was sent. It also
        keeps its lease time, which must not advance during a stall. An old wall time would set back the follower's.
        """
        for node_id, progress in self.progress.items():
            if progress.last_frame is not None:
                heartbeat = structs.replace(progress.last_frame, entries=[], wall_now_ms=wall_now_ms)
                self._outbox.send_now(node_id, heartbeat)

    def await_applied(self, node_id: str, index: int) -> None:
        """Note that a caller on a follower is waiting for the entry at `index`."""
        progress = self.progress.get(node_id)
        if progress is not None:
            progress.awaited_index = max(progress.awaited_index, index)

    def notify_commit(self, now: float) -> None:
        """Send the new commit index to followers, so that they apply entries without waiting for a heartbeat.

        A follower with a waiting caller is notified immediately. Others are notified COMMIT_NOTICE_DELAY_S after both
        the commit and their last frame, unless new entries carry the index first. A separate frame costs every node an
        iteration, which adds latency for a single sequential client.
        """
        commit_index, self.commit_notice_at = self._state.commit_index, float("inf")
        for node_id, progress in self.progress.items():
            if progress.sent_commit >= commit_index or progress.probing or not self._state.is_connected(node_id):
                continue
            notice_at = max(progress.sent_at, self.committed_at) + COMMIT_NOTICE_DELAY_S
            if progress.awaited_index > progress.sent_commit or now >= notice_at:
                self._send_empty(node_id, progress, now, quiet=True)
            else:
                self.commit_notice_at = min(self.commit_notice_at, notice_at)

    def needs_snapshot(self, node_id: str) -> bool:
        """Return whether the entry before the follower's next index has been compacted."""
        progress = self.progress.get(node_id)
        return progress is not None and GENESIS_INDEX < progress.next_index <= self._state.first_index

    def _has_more(self, progress: Progress) -> bool:
        return self._state.first_index < progress.next_index <= self._state.last_index

    def _has_window(self, progress: Progress) -> bool:
        if progress.probing:
            return not progress.in_flight
        return len(progress.in_flight) < WINDOW_FRAMES and progress.in_flight_bytes < WINDOW_BYTES

    def next_round(self) -> int:
        """Allocate the round number of the next frame."""
        self.round += 1
        return self.round

    def _send_entries(self, node_id: str, progress: Progress, now: float) -> bool:
        records = self._state.records(progress.next_index, MAX_FRAME_ENTRIES, MAX_FRAME_BYTES)
        entries = [(term, command) for command, _, term in records]
        size = sum(len(command) for _, command in entries)
        if not self._send(node_id, progress, entries, now, quiet=False):
            return False
        progress.in_flight.append((self.round, size))
        progress.in_flight_bytes += size
        progress.next_index += len(entries)
        self._failpoints.reach(SENT)
        return True

    def _send_empty(self, node_id: str, progress: Progress, now: float, quiet: bool) -> None:
        self._send(node_id, progress, [], now, quiet)

    def _send(
        self, node_id: str, progress: Progress, entries: list[tuple[int, bytes]], now: float, quiet: bool
    ) -> bool:
        state = self._state
        self.next_round()
        stamped_at = self._clocks.monotonic()
        lease_now_ms = self._lease_clock.stamp(stamped_at)
        wall_now_ms = self._wall_clock.stamp(stamped_at)
        previous = progress.next_index - 1
        if previous < progress.match_index:
            raise InvariantViolation(
                f"cannot resend entry {progress.next_index} to {node_id}: its match index is {progress.match_index}"
            )
        previous_term = 0
        if previous < state.first_index:
            previous = 0  # it needs a snapshot; index 0 matches any log and only asserts leadership
        else:
            previous_term = state.term_at(previous)
        members, exhausted, memory = NO_REPORT if quiet else self._cluster_report(node_id, now)
        frame = AppendEntries(
            state.term,
            self.round,
            previous,
            previous_term,
            entries,
            state.commit_index,
            lease_now_ms,
            wall_now_ms,
            None if quiet else self._digest(),
            quiet,
            members,
            exhausted,
            memory,
        )
        if not self._outbox.send_now(node_id, frame):
            return False
        progress.sent_commit = state.commit_index
        if not quiet:
            progress.sent_at = now
            progress.last_frame = frame
        return True

    # ------------------------------------------------------------------ responses

    def on_append_response(self, node_id: str, frame: AppendResponse, now: float) -> bool:
        """Handle a response of the current term. Returns whether the follower is caught up and was not being probed."""
        progress = self.progress.get(node_id)
        if progress is None:  # the sender was removed
            return False
        if progress.incarnation != frame.incarnation:
            if progress.incarnation is not None:
                log.warning("node %s reconnected with a different data directory", node_id)
                next_index = min(progress.next_index, frame.last_index + 1)
                self.progress[node_id] = progress = self._new_progress(node_id, next_index)
            progress.incarnation = frame.incarnation
        progress.responded_at = now
        progress.free_bytes, progress.memory = frame.free_bytes, frame.memory
        progress.responded_round = max(progress.responded_round, frame.round)
        while progress.in_flight and progress.in_flight[0][0] <= frame.round:
            progress.in_flight_bytes -= progress.in_flight.popleft()[1]
        was_probing = progress.probing
        if frame.success:
            self._on_success(node_id, progress, frame)
        elif frame.round > progress.ignored_round:
            self._on_rejection(node_id, progress, frame)
        return frame.success and not was_probing and progress.match_index == self._state.last_index

    def _on_success(self, node_id: str, progress: Progress, frame: AppendResponse) -> None:
        if frame.match_index > self._state.last_index:
            raise InvariantViolation(
                f"{node_id} acknowledged entry {frame.match_index}, the leader's log ends at {self._state.last_index}"
            )
        progress.probing = False
        if frame.match_index > progress.match_index:
            progress.match_round = frame.round
        self._state.consensus.acknowledge(node_id, frame.match_index)
        progress.next_index = max(progress.next_index, progress.match_index + 1)

    def _on_rejection(self, node_id: str, progress: Progress, frame: AppendResponse) -> None:
        if frame.last_index < progress.match_index:
            if frame.round > progress.match_round:
                reason = (
                    f"{node_id} reports a log up to {frame.last_index}, but acknowledged {progress.match_index} in "
                    f"term {frame.term}: its disk lost acknowledged entries"
                )
                log.error("%s; excluding it from the quorum", reason)
                progress.expelled = True
                self._outbox.put(node_id, Expulsion(frame.term, reason))
            return
        # All logs share the genesis entry, so probing never goes below it.
        lowest = max(progress.match_index, GENESIS_INDEX) + 1
        self._probe_from(progress, max(min(frame.hint, progress.next_index - 1), lowest))

    def responded_since(self, since: float) -> set[str]:
        """Return the voting followers that have responded since a monotonic time."""
        return {node for node, p in self._voters() if p.responded_at >= since}

    def incarnation_at(self, node_id: str, index: int, since: float) -> int | None:
        """Return a peer's incarnation if it durably has the log up to `index` and has responded since a time."""
        progress = self.progress.get(node_id)
        if progress is None or progress.expelled or progress.match_index < index or progress.responded_at < since:
            return None
        return progress.incarnation

    def _voters(self) -> list[tuple[str, Progress]]:
        members = self._quorum.members
        return [
            (node, p)
            for node, p in self.progress.items()
            if p.incarnation is not None and not p.expelled and members.get(node) == p.incarnation
        ]

    # ------------------------------------------------------------------ commit and rounds

    def advance_commit(self) -> bool:
        """Commit the entries that are durable on a quorum. Returns whether the commit index rose."""
        state, commit_index = self._state, self._state.commit_index
        if commit_index == state.last_index:
            return False
        if self._quorum.size > 1 and all(p.match_index <= commit_index for p in self.progress.values()):
            return False  # fast path: no follower has acknowledged a new entry yet
        return state.consensus.advance_commit([node for node, _ in self._voters()])

    def confirmed_round(self) -> int:
        """Return the latest round that a quorum has responded to."""
        reached = {node: p.responded_round for node, p in self._voters()}
        if self._quorum.self_is_voter:
            reached[self._state.node_id] = self.round + 1
        return self._quorum.reached_by_majority(reached)

    def lag(self) -> dict[str, int]:
        """Return the number of entries that each follower has not acknowledged."""
        return {node: self._state.last_index - p.match_index for node, p in self.progress.items()}

    def free_bytes(self) -> dict[str, int]:
        """Return the free disk space of each follower that has reported it."""
        return {node: p.free_bytes for node, p in self.progress.items() if p.free_bytes is not None}

    def is_caught_up(self, node_id: str) -> bool:
        progress = self.progress.get(node_id)
        return progress is not None and progress.match_index == self._state.last_index
