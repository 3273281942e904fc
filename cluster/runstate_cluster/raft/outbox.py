"""The durability barrier: hold outgoing messages until the WAL is synced.

Votes, vote requests, acknowledgements and all other types outside `messages.SENT_BEFORE_SYNC` wait here for the sync at
the end of the iteration. AppendEntries is sent before the leader's own sync, so that all disks write in parallel.

Invariant, checked on every send: a vote or an acknowledgement never claims more than is durable. One that was queued in
an earlier term is dropped, which is safe because Raft tolerates message loss.
"""

from msgspec import structs

from runstate_cluster.raft import messages
from runstate_cluster.raft.messages import AnyFrame, AppendResponse, RequestVote, Vote
from runstate_cluster.raft.state import RaftState
from runstate_cluster.runtime.fatal import InvariantViolation
from runstate_cluster.runtime.interfaces import Message


class Outbox:
    """Messages that wait for the next WAL sync."""

    def __init__(self, state: RaftState) -> None:
        self._state = state
        self._waiting: list[tuple[str, AnyFrame]] = []

    def __len__(self) -> int:
        return len(self._waiting)

    def send_now(self, node_id: str, frame: AnyFrame) -> bool:
        """Send a frame without waiting for a sync. Returns whether the transport accepted it."""
        return self._state.send(node_id, messages.encode(frame))

    def put(self, node_id: str, frame: AnyFrame) -> None:
        """Queue a frame until this iteration's sync."""
        if isinstance(frame, AppendResponse) and frame.success:
            self._replace_acknowledgement(node_id, frame)
        else:
            self._waiting.append((node_id, frame))

    def _replace_acknowledgement(self, node_id: str, frame: AppendResponse) -> None:
        """Merge consecutive acknowledgements to the same leader into one."""
        for position in range(len(self._waiting) - 1, -1, -1):
            to, waiting = self._waiting[position]
            if to == node_id:
                if isinstance(waiting, AppendResponse) and waiting.success and waiting.term == frame.term:
                    if waiting.match_index > frame.match_index:  # a heartbeat right after a snapshot install
                        frame = structs.replace(frame, match_index=waiting.match_index, hint=waiting.hint)
                    self._waiting[position] = (node_id, frame)
                    return
                break
        self._waiting.append((node_id, frame))

    def flush(self) -> None:
        """Send the queued frames. The WAL must be synced."""
        waiting, self._waiting = self._waiting, []
        for node_id, frame in waiting:
            if self._may_send(node_id, frame):
                self._state.send(node_id, messages.encode(frame))

    def _may_send(self, node_id: str, frame: AnyFrame) -> bool:
        """Return False for a stale frame. Raises InvariantViolation if it claims more than is durable."""
        if not isinstance(frame, AppendResponse | Vote | RequestVote):
            return True
        if frame.term != self._state.term:
            return False
        wal = self._state.wal
        if isinstance(frame, AppendResponse):
            durable = not frame.success or wal.durable_index >= frame.match_index
        elif isinstance(frame, Vote):
            durable = not frame.granted or wal.durable_vote == node_id
        else:
            durable = wal.durable_vote == self._state.node_id
        if wal.durable_term != frame.term or not durable:
            raise InvariantViolation(f"cannot send {frame}: it claims more than is durable")
        return True


def check_barrier(state: RaftState, message: Message) -> None:
    """Stop any message that bypasses the barrier. Installed as the transport's `before_send` hook."""
    if state.wal.dirty and message["type"] not in messages.SENT_BEFORE_SYNC:
        raise InvariantViolation(f"cannot send {message['type']} before the WAL is synced")
