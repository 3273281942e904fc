"""Send the leader's log to the followers, with flow control.

PySyncObj keeps the match indexes and applies the commit rule (`syncobj/consensus.py`).
Raft paper, sections 5.3 and 5.4.2. Entries are sent ahead of their acknowledgements, at most WINDOW_BYTES and
WINDOW_FRAMES a follower; beyond that only empty heartbeats go out, so that a slow follower costs no memory. After a
refusal one frame at a time probes where the logs agree.

Every frame to anybody has the next round number. An answer to round r proves that its follower still followed this
leader when r left; reads and check-quorum count on that.

Invariants: match only rises within a term, next > match; only entries of the own term are committed by counting, over
the listed incarnations; this node counts with what is durable. An answer below match that is older than the one that
made match is late and ignored; a younger one means that the follower's disk lost what it had promised.
"""

import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TypeAlias

from runstate_cluster.raft.messages import AppendEntries, AppendResponse, Expulsion
from runstate_cluster.raft.outbox import Outbox
from runstate_cluster.raft.quorum import Quorum
from runstate_cluster.raft.state import GENESIS_INDEX, RaftState
from runstate_cluster.raft.syncobj.consensus import Consensus
from runstate_cluster.runtime import failpoints
from runstate_cluster.runtime.fatal import InvariantViolation

SENT = failpoints.declare("leader.sent", "entries have left for one follower, not for the others")

WINDOW_BYTES = 4 << 20
WINDOW_FRAMES = 64
MAX_FRAME_ENTRIES = 4096
COMMIT_NOTICE_DELAY_S = 0.005  # so long the news of a commit may wait for entries to travel with
MAX_FRAME_BYTES = 1 << 20  # of entries in one frame; an entry above it goes alone

log = logging.getLogger("cluster.replication")


# Of all members, and why no new work is taken; see AppendEntries.
ClusterReport: TypeAlias = tuple[dict[str, tuple[int, int | None, int | None]] | None, str | None]
NO_REPORT: ClusterReport = (None, None)


@dataclass
class Progress:
    """What the leader of this term knows of one follower."""

    consensus: Consensus
    node_id: str
    next_index: int
    match_round: int = 0  # of the answer that made match
    incarnation: int | None = None
    responded_round: int = 0
    responded_at: float = float("-inf")
    probing: bool = True
    expelled: bool = False  # it lost what it had acknowledged: it counts for nothing until it starts anew
    ignored_round: int = 0  # refusals of rounds up to here are known already
    sent_at: float = float("-inf")
    sent_commit: int = 0
    free_bytes: int | None = None  # on its disk, as it told last
    awaited_index: int = 0  # somebody at that node waits until it has applied this entry
    in_flight: deque[tuple[int, int]] = field(default_factory=deque)  # (round, bytes) of frames with entries
    in_flight_bytes: int = 0

    @property
    def match_index(self) -> int:
        return self.consensus.match_index(self.node_id)

    def clear_in_flight(self) -> None:
        self.in_flight.clear()
        self.in_flight_bytes = 0


class Replication:
    """stamp: lease time, wall time and digest for a frame. heartbeat_s: longest silence towards a follower."""

    def __init__(
        self,
        engine: RaftState,
        outbox: Outbox,
        quorum: Quorum,
        stamp: Callable[[], tuple[int, int, tuple[int, bytes] | None]],
        heartbeat_s: float,
        points: failpoints.Failpoints,
        *,
        cluster_report: Callable[[str, float], ClusterReport],
        on_snapshot_needed: Callable[[str, float], None],
    ) -> None:
        self._state = engine
        self._outbox = outbox
        self._quorum = quorum
        self._stamp = stamp
        self._failpoints = points
        self._cluster_report = cluster_report
        self.on_snapshot_needed = on_snapshot_needed
        self._heartbeat_due_s = 0.9 * heartbeat_s  # the timer rings at heartbeats, a little early or late
        self.round = 0
        self.committed_at = float("-inf")  # when the commit index rose last
        # When `tell_commit` has something to tell if nothing else is sent before; infinity when all had heard.
        self.commit_notice_at = float("inf")
        self.progress: dict[str, Progress] = {}

    # ------------------------------------------------------------------ begin and end

    def start_leading(self) -> None:
        """This node leads from now on; its no-op is in the log."""
        self.round = 0
        self.progress = {peer: self._new_progress(peer, self._state.no_op_index) for peer in self._state.peer_ids}

    def _new_progress(self, node_id: str, next_index: int) -> Progress:
        self._state.consensus.reset_match_index(node_id)
        return Progress(self._state.consensus, node_id, next_index)

    def stop_leading(self) -> None:
        self.progress = {}
        self.commit_notice_at = float("inf")

    def on_connection_reset(self, node_id: str) -> None:
        """What was on its way may be lost: begin again behind what is known."""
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

    def send(self, now: float, everyone: bool = False) -> None:
        """Send what followers lack, as far as their windows allow; a heartbeat to those who heard nothing for long.

        everyone: a frame to each of them in any case, to begin a round.
        """
        for node_id, progress in self.progress.items():
            if not self._state.is_connected(node_id):
                continue
            sent = False
            if progress.incarnation is not None and self.needs_snapshot(node_id):  # it has answered in this term
                self.on_snapshot_needed(node_id, now)
            while self._has_more(progress) and self._has_window(progress):
                if not self._send_entries(node_id, progress, now):
                    break
                sent = True
            if not sent and (everyone or now - progress.sent_at >= self._heartbeat_due_s):
                self._send_empty(node_id, progress, now, quiet=False)

    def await_applied(self, node_id: str, index: int) -> None:
        """Somebody at that node, if it is another one, waits until it has applied this entry."""
        progress = self.progress.get(node_id)
        if progress is not None:
            progress.awaited_index = max(progress.awaited_index, index)

    def notify_commit(self, now: float) -> None:
        """Tell those who have not heard of the latest commit, so that they apply without waiting for a heartbeat.

        At once where somebody waits for it, else NEWS_S after both the commit and the last frame. The next entries
        carry the news if they come before; a frame of its own costs every node a turn while a lone caller waits for its
        answer, or makes its next request.
        """
        commit_index, self.commit_notice_at = self._state.commit_index, float("inf")
        for node_id, progress in self.progress.items():
            if progress.sent_commit >= commit_index or progress.probing or not self._state.is_connected(node_id):
                continue
            news_at = max(progress.sent_at, self.committed_at) + COMMIT_NOTICE_DELAY_S
            if progress.awaited_index > progress.sent_commit or now >= news_at:
                self._send_empty(node_id, progress, now, quiet=True)
            else:
                self.commit_notice_at = min(self.commit_notice_at, news_at)

    def needs_snapshot(self, node_id: str) -> bool:
        """Whether the entry before the follower's next one is gone from the log, so that no entries can follow it."""
        progress = self.progress.get(node_id)
        return progress is not None and GENESIS_INDEX < progress.next_index <= self._state.first_index

    def _has_more(self, progress: Progress) -> bool:
        return self._state.first_index < progress.next_index <= self._state.last_index

    def _has_window(self, progress: Progress) -> bool:
        if progress.probing:
            return not progress.in_flight
        return len(progress.in_flight) < WINDOW_FRAMES and progress.in_flight_bytes < WINDOW_BYTES

    def next_round(self) -> int:
        """The number of the next frame to anybody."""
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
        engine = self._state
        self.next_round()
        lease_now_ms, wall_now_ms, digest = self._stamp()
        previous = progress.next_index - 1
        if previous < progress.match_index:
            raise InvariantViolation(
                f"{node_id} has {progress.match_index}, but would be sent {progress.next_index} again"
            )
        previous_term = 0
        if previous < engine.first_index:
            previous = 0  # it waits for an image: this agrees with any log and says only who leads
        else:
            previous_term = engine.term_at(previous)
        members, exhausted = NO_REPORT if quiet else self._cluster_report(node_id, now)
        frame = AppendEntries(
            engine.term,
            self.round,
            previous,
            previous_term,
            entries,
            engine.commit_index,
            lease_now_ms,
            wall_now_ms,
            None if quiet else digest,
            quiet,
            members,
            exhausted,
        )
        if not self._outbox.send_now(node_id, frame):
            return False
        progress.sent_commit = engine.commit_index
        if not quiet:
            progress.sent_at = now
        return True

    # ------------------------------------------------------------------ answers

    def on_append_response(self, node_id: str, frame: AppendResponse, now: float) -> bool:
        """An answer of the current term to this leader. Returns whether the follower has all, and was in step."""
        progress = self.progress[node_id]
        if progress.incarnation != frame.incarnation:
            if progress.incarnation is not None:
                log.warning("node %s came back with another disk", node_id)
                next_index = min(progress.next_index, frame.last_index + 1)
                self.progress[node_id] = progress = self._new_progress(node_id, next_index)
            progress.incarnation = frame.incarnation
        progress.responded_at = now
        progress.free_bytes = frame.free_bytes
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
                    f"term {frame.term}: its disk lost what it had promised"
                )
                log.error("%s; it counts no more", reason)
                progress.expelled = True
                self._outbox.put(node_id, Expulsion(frame.term, reason))
            return
        # Every log has the entry of genesis, or had it: nothing is to be found below.
        lowest = max(progress.match_index, GENESIS_INDEX) + 1
        self._probe_from(progress, max(min(frame.hint, progress.next_index - 1), lowest))

    def responded_since(self, moment: float) -> set[str]:
        """The listed followers that answered since then."""
        return {node for node, p in self._voters() if p.responded_at >= moment}

    def incarnation_at(self, node_id: str, index: int) -> int | None:
        """The incarnation of a follower, listed or not, that has the log durably up to index; None when it has not."""
        progress = self.progress.get(node_id)
        if progress is None or progress.expelled or progress.match_index < index:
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
        """Commit what a majority holds durably. Returns whether the commit index rose."""
        engine, commit_index = self._state, self._state.commit_index
        if commit_index == engine.last_index:
            return False
        if self._quorum.size > 1 and all(p.match_index <= commit_index for p in self.progress.values()):
            return False  # as after every append, until the first answer
        return engine.consensus.advance_commit([node for node, _ in self._voters()])

    def confirmed_round(self) -> int:
        """The latest round whose answers prove that a majority still followed this leader when it left."""
        reached = {node: p.responded_round for node, p in self._voters()}
        if self._quorum.self_is_voter:
            reached[self._state.node_id] = self.round + 1
        return self._quorum.reached_by_majority(reached)

    def lag(self) -> dict[str, int]:
        """Node id to entries that it is known to be behind."""
        return {node: self._state.last_index - p.match_index for node, p in self.progress.items()}

    def free_bytes(self) -> dict[str, int]:
        """Node id to what is free on its disk, of those that told."""
        return {node: p.free_bytes for node, p in self.progress.items() if p.free_bytes is not None}

    def is_caught_up(self, node_id: str) -> bool:
        progress = self.progress.get(node_id)
        return progress is not None and progress.match_index == self._state.last_index
