"""PySyncObj's node, driven by method calls instead of its thread and sockets.

This is the only module that uses the library's private names. A test pins the library's source by hash.
"""

import enum
import math
from operator import attrgetter
from typing import Any, NamedTuple, NoReturn

from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.transport import Transport

from runstate_cluster.raft.syncobj.log import LogView
from runstate_cluster.runtime.interfaces import Message

# Guard: PySyncObj's check-quorum steps down without notice, by the system clock, even if only this process was paused.
# `Election` checks the quorum instead.
CHECK_QUORUM_S = math.inf


class Role(enum.IntEnum):
    """A Raft role, numbered as in PySyncObj."""

    FOLLOWER = 0
    CANDIDATE = 1
    LEADER = 2


class Peer(NamedTuple):
    """A node as PySyncObj sees it. A placeholder adds to the cluster's size and never acknowledges an entry."""

    id: str
    placeholder: bool = False


class _Loopback(Transport):  # type: ignore[misc]
    """A transport that returns the library's response to the caller. Nothing reaches the network."""

    def __init__(self) -> None:
        super().__init__(None, None, [])
        self._response: Message | None = None

    def deliver(self, sender: Peer, message: Message) -> Message | None:
        """Pass a message to the library, and return its response if there is one."""
        self._response = None
        self._onMessageReceived(sender, message)
        return self._response

    def send(self, node: Peer, message: Message) -> bool:
        self._response = message
        return True


def _private(name: str) -> Any:
    """Expose a private attribute of `SyncObj` as a property."""
    mangled = f"_SyncObj__{name}"
    return property(attrgetter(mangled), lambda node, value: setattr(node, mangled, value))


class RaftNode(SyncObj):  # type: ignore[misc]
    """The library's state and entry points, without the guards of `Consensus`."""

    log: LogView = _private("raftLog")
    term: int = _private("raftCurrentTerm")
    voted_for: str | None = _private("votedForNodeId")
    role: int = _private("raftState")
    leader: Peer | None = _private("raftLeader")
    commit_index: int = _private("raftCommitIndex")
    no_op_index: int | None = _private("noopIDx")
    match_indexes: dict[Peer, int] = _private("raftMatchIndex")

    def __init__(self, node_id: str, log: LogView) -> None:
        conf = SyncObjConf(autoTick=False, dynamicMembershipChange=False, leaderFallbackTimeout=CHECK_QUORUM_S)
        loopback = _Loopback()
        super().__init__(node_id, [], conf, nodeClass=Peer, transport=loopback)
        self.deliver = loopback.deliver
        self.won_term = 0  # the latest term in which the library counted a majority for this node
        # The constructor accepts a journal only as a file name, so replace the in-memory journal that it created.
        self.log = log
        self.term, self.voted_for = log.wal.getCurrentTerm(), log.wal.getVotedForNodeId()
        self.commit_index = log.commit_index

    def set_term(self, term: int) -> None:
        """Enter a term without a vote."""
        self._SyncObj__setCurrentTerm(term, None)

    def set_commit_index(self, index: int) -> None:
        self.log.setRaftCommitIndex(index)
        self.commit_index = index

    def tick(self, other_voters: set[Peer]) -> None:
        """Run the library's tick. On a leader, it applies the commit rule."""
        self._SyncObj__otherNodes = other_voters
        for peer in other_voters:
            self.match_indexes.setdefault(peer, 0)
            self._SyncObj__lastResponseTime.setdefault(peer, 0.0)
        self._onTick()

    def expire_election_timer(self) -> None:
        """Make the next tick start an election."""
        self._SyncObj__raftElectionDeadline = -math.inf

    def become_leader(self) -> None:
        """Take the leader role and append the no-op entry."""
        super()._SyncObj__onBecomeLeader()

    # ------------------------------------------------------------------ overrides

    def _SyncObj__onBecomeLeader(self) -> None:  # noqa: N802
        """Guard: PySyncObj leads as soon as it has the votes. Record the win for `Consensus.has_won` to check."""
        self.won_term = self.term

    def _SyncObj__connectedToAnyone(self) -> bool:  # noqa: N802
        """The library knows of no connection. A pre-vote or a transfer has shown that there is one."""
        return True

    def _skip(self) -> None:
        """Leave out a step of the tick."""

    # Guard: PySyncObj unpickles commands when it applies them. `RaftState.apply_committed` applies them instead.
    _SyncObj__applyLogEntries = _skip
    # The library has no connections, queued commands or applied entries, so these steps have nothing to do.
    _SyncObj__sendAppendEntries = _checkCommandsToApply = _SyncObj__tryLogCompaction = _skip  # noqa: N815

    def _refuse(self, *_: object) -> NoReturn:
        raise RuntimeError("this PySyncObj method bypasses the guards; use the Consensus class")

    doTick = _applyCommand = _refuse  # noqa: N815
