"""Handle AppendEntries on a follower (Raft paper, figure 2).

PySyncObj matches and appends the entries (`syncobj/consensus.py`). This module follows the leader, records its clocks
and builds the response. A request of an earlier term gets the current term in response, so a deposed leader steps down.
"""

from collections.abc import Callable

from runstate_cluster.raft.context import RaftContext
from runstate_cluster.raft.election import Election
from runstate_cluster.raft.messages import AppendEntries, AppendResponse
from runstate_cluster.runtime.fatal import InvariantViolation
from runstate_cluster.runtime.interfaces import MemoryReading


class AppendHandler:
    """The follower's side of log replication.

    Args:
        on_leader_message: Called after each AppendEntries from the current leader has been processed.
        free_bytes: Returns the latest reading of free disk space, which every response carries.
        memory: The same for memory.
    """

    def __init__(
        self,
        context: RaftContext,
        election: Election,
        on_leader_message: Callable[[str, AppendEntries], None],
        free_bytes: Callable[[], int],
        memory: Callable[[], MemoryReading | None],
    ) -> None:
        self._state = context.state
        self._outbox = context.outbox
        self._quorum = context.quorum
        self._clocks = context.clocks
        self._election = election
        self._lease_clock = context.lease_clock
        self._wall_clock = context.wall_clock
        self._on_leader_message = on_leader_message
        self._free_bytes = free_bytes
        self._memory = memory
        self._acknowledged = (0, 0)  # (term, highest match index reported to its leader)

    @property
    def acknowledged_index(self) -> int:
        """The highest match index reported to the leader of the current term."""
        term, match_index = self._acknowledged
        return match_index if term == self._state.term else 0

    def accept_leader(self, node_id: str, term: int, now: float) -> bool:
        """Follow the sender of a leader's message. Returns False, and changes nothing, if its term is stale."""
        if term < self._state.term:
            return False
        self._election.observe_term(term, now)
        self._state.follow(node_id)
        self._election.on_leader_contact(now)
        return True

    def on_append_entries(self, node_id: str, frame: AppendEntries, now: float) -> None:
        state = self._state
        if not self.accept_leader(node_id, frame.term, now):
            # Do not echo the round: rounds restart in each term, and the sender may lead a later term by now.
            self._respond(node_id, 0, success=False, match_index=0, hint=0)
            return
        self._lease_clock.on_heartbeat(frame.lease_now_ms, now)
        self._wall_clock.on_heartbeat(frame.wall_now_ms, now)
        acknowledged = self.acknowledged_index
        if state.last_index < acknowledged:
            raise InvariantViolation(
                f"the log ends at {state.last_index}, but {acknowledged} was acknowledged in term {state.term}"
            )
        success, next_index = state.consensus.append_entries(node_id, frame)
        if not success:
            self._respond(node_id, frame.round, success=False, match_index=0, hint=self._retry_index(next_index))
        elif not frame.quiet:
            self.acknowledge(node_id, frame.round, next_index - 1)
        self._on_leader_message(node_id, frame)

    def _retry_index(self, index: int) -> int:
        """Extend PySyncObj's back-off from one conflicting entry to its whole term (paper, end of 5.3)."""
        state = self._state
        if index <= state.last_index:
            term = state.term_at(index)
            while index - 1 > state.commit_index and state.term_at(index - 1) == term:
                index -= 1
        return index

    def acknowledge(self, node_id: str, round_: int, match_index: int) -> None:
        """Acknowledge the log up to `match_index` after the next WAL sync. `round_` is that of the leader's request."""
        self._acknowledged = (self._state.term, max(match_index, self.acknowledged_index))
        self._respond(node_id, round_, success=True, match_index=match_index, hint=match_index + 1)

    def _respond(self, node_id: str, round_: int, success: bool, match_index: int, hint: int) -> None:
        state = self._state
        self._outbox.put(
            node_id,
            AppendResponse(
                state.term,
                round_,
                self._quorum.incarnation,
                success,
                match_index,
                hint,
                state.last_index,
                self._clocks.wall_ms(),
                self._free_bytes(),
                self._memory(),
            ),
        )
