"""The Raft decisions that PySyncObj makes, and the guards around them.

Each public method translates an event into the library's message or tick, and returns what the library decided. Each
guard names the library fault that it prevents. `tests/cluster_simulation/test_mutants.py` removes the guards one at a
time and checks that a test then fails.
"""

from collections.abc import Collection
from typing import NamedTuple

from runstate_cluster.raft.messages import AppendEntries, RequestVote, Vote
from runstate_cluster.raft.quorum import Quorum
from runstate_cluster.raft.syncobj.node import Peer, RaftNode, Role
from runstate_cluster.runtime.fatal import InvariantViolation
from runstate_cluster.runtime.interfaces import LogRecord
from runstate_cluster.storage.crash_recovery import has_entry

_SILENT_MEMBER = ""  # not a valid node ID, so it never votes or acknowledges


class AppendResult(NamedTuple):
    """Whether the follower's log matched the request, and the index that the leader should send next."""

    success: bool
    next_index: int


class Consensus:
    """Candidacy, voting, log matching, match indexes and the commit rule."""

    def __init__(self, node: RaftNode, quorum: Quorum) -> None:
        self._node = node
        self._wal = node.log.wal
        self._quorum = quorum
        self._electorate: dict[str, int] = {}  # the members at the start of this node's latest election
        self._counted_votes: set[tuple[int, str]] = set()  # (term, voter)

    # ------------------------------------------------------------------ candidate

    def start_election(self) -> None:
        """Become a candidate in the next term. The caller sends the vote requests."""
        assert self._node.role != Role.LEADER  # a leader's tick would apply the commit rule
        self._electorate = dict(self._quorum.members)
        self._counted_votes.clear()
        self._node.expire_election_timer()
        self._node.tick({Peer(member) for member in self._other_members()})

    def count_vote(self, voter_id: str, vote: Vote) -> None:
        if vote.granted and self._is_voter(voter_id, vote) and self._is_first_vote(voter_id, vote):
            self._counted_votes.add((vote.term, voter_id))
            self._node.deliver(Peer(voter_id), {"type": "response_vote", "term": vote.term})

    def _is_voter(self, voter_id: str, vote: Vote) -> bool:
        """Guard: PySyncObj counts a vote from any node, even one that lost its disk and so may vote twice."""
        return self._quorum.is_voter(voter_id, vote.incarnation)

    def _is_first_vote(self, voter_id: str, vote: Vote) -> bool:
        """Guard: PySyncObj counts messages rather than voters, so a duplicate would count twice."""
        return (vote.term, voter_id) not in self._counted_votes

    def has_won(self) -> bool:
        """Return whether this node is a candidate that may now become the leader."""
        node = self._node
        has_majority = node.role == Role.CANDIDATE and node.won_term == node.term
        return has_majority and self._is_term_durable() and self._is_electorate_current()

    def _is_term_durable(self) -> bool:
        """Guard: PySyncObj lets a sole voter lead before its term is synced, so a crash could repeat the term."""
        return self._wal.durable_term == self._node.term

    def _is_electorate_current(self) -> bool:
        """Guard: PySyncObj keeps counting the vote of a member that was removed during the election."""
        return self._quorum.members == self._electorate

    # ------------------------------------------------------------------ voter

    def request_vote(self, candidate_id: str, request: RequestVote) -> bool:
        """Return whether this node votes for the candidate."""
        if self._is_disruptive(request):
            return False
        node = self._node
        if self._is_repeated_request(candidate_id):
            node.voted_for = None  # the library decides again, while the WAL keeps the vote
        message = {
            "type": "request_vote",
            "term": request.term,
            "last_log_index": request.last_index,
            "last_log_term": request.last_term,
        }
        response = node.deliver(Peer(candidate_id), message)
        node.voted_for = self._wal.getVotedForNodeId()
        return response is not None  # the library refuses by not responding

    def _is_disruptive(self, request: RequestVote) -> bool:
        """Guard: PySyncObj adopts any candidate's higher term, which deposes a healthy leader.

        `Election` has already adopted the term, unless it knows of such a leader.
        """
        return request.term > self._node.term

    def _is_repeated_request(self, candidate_id: str) -> bool:
        """Guard: PySyncObj refuses the candidate that it has already voted for."""
        return self._node.voted_for == candidate_id

    # ------------------------------------------------------------------ follower

    def append_entries(self, leader_id: str, request: AppendEntries) -> AppendResult:
        """Match a request of the current term against the log, append its entries and advance the commit index."""
        node = self._node
        prev_index, prev_term = self._skip_stored_entries(request)
        if self._is_compacted(prev_index):
            return AppendResult(True, prev_index + 1)
        new_entries = request.entries[prev_index - request.prev_index :]
        records = [(command, index, term) for index, (term, command) in enumerate(new_entries, prev_index + 1)]
        node.log.ignore_truncation = self._must_keep_tail(records)
        message = {
            "type": "append_entries",
            "term": request.term,
            "prevLogIdx": prev_index,
            "prevLogTerm": prev_term,
            "entries": records,
            "commit_index": self._verified_commit_index(request),
        }
        response = node.deliver(Peer(leader_id), message)
        assert response is not None
        if not response["success"] and prev_index <= node.commit_index:
            term = self._wal.term_at(prev_index)
            raise InvariantViolation(
                f"entry {prev_index} is committed with term {term}, the leader has term {prev_term}"
            )
        return AppendResult(response["success"], response["next_node_idx"])

    def _skip_stored_entries(self, request: AppendEntries) -> tuple[int, int]:
        """Guard: PySyncObj truncates the log without a conflict, so a late request would delete acknowledged entries.

        Returns the index and term of the entry that precedes the request's first new entry.
        """
        index, term = request.prev_index, request.prev_term
        for next_term, _ in request.entries:
            stored = has_entry(self._wal, index + 1, next_term) and has_entry(self._wal, index, term)
            if not (stored or self._is_compacted(index)):
                break
            index, term = index + 1, next_term
        return index, term

    def _is_compacted(self, index: int) -> bool:
        """Guard: PySyncObj takes a compacted entry for a mismatch. It was committed, so it matches the leader's."""
        return index < self._wal.first_index

    def _must_keep_tail(self, new_records: list[LogRecord]) -> bool:
        """Guard: PySyncObj also truncates the log for a request without entries, such as a late heartbeat."""
        return not new_records

    def _verified_commit_index(self, request: AppendEntries) -> int:
        """Guard: PySyncObj commits up to the end of the log, but a tail beyond the request may be an old leader's."""
        return min(request.commit_index, request.prev_index + len(request.entries))

    # ------------------------------------------------------------------ leader

    def reset_match_index(self, follower_id: str) -> None:
        """Guard: PySyncObj keeps the match index of a lost disk, and a non-voter's from an earlier term."""
        self._node.match_indexes[Peer(follower_id)] = 0

    def match_index(self, follower_id: str) -> int:
        return self._node.match_indexes[Peer(follower_id)]

    def acknowledge(self, follower_id: str, index: int) -> None:
        """Record that the follower has the log up to `index`. The response must be of the current term."""
        message = {"type": "next_node_idx", "next_node_idx": index + 1, "reset": False, "success": True}
        self._node.deliver(Peer(follower_id), message)

    def advance_commit(self, voting_followers: Collection[str]) -> bool:
        """Apply the commit rule, and return whether the commit index rose.

        `voting_followers` are those that respond with their admitted disk and have lost no acknowledged entry.
        """
        node, before = self._node, self._node.commit_index
        assert node.role == Role.LEADER  # any other node's tick could start an election
        if self._is_log_durable():
            node.tick({self._voter_or_placeholder(member, voting_followers) for member in self._other_members()})
        if node.commit_index == before:
            return False
        if (term := self._wal.term_at(node.commit_index)) != node.term:
            raise InvariantViolation(f"entry {node.commit_index} of term {term} would be counted in term {node.term}")
        return True

    def _is_log_durable(self) -> bool:
        """Guard: PySyncObj counts the leader's copy of an entry before it is synced."""
        return self._wal.durable_index == self._wal.last_index

    def _voter_or_placeholder(self, member: str, voting_followers: Collection[str]) -> Peer:
        """Guard: PySyncObj counts a member's acknowledgements, whichever disk they come from."""
        return Peer(member, placeholder=member not in voting_followers)

    def _other_members(self) -> set[str]:
        """Guard: PySyncObj always counts this node. If it is not a voter, one extra silent member offsets that.

        With n members and k responses, the library then requires 1 + k > (n + 2) / 2, which is k > n / 2.
        """
        members = self._quorum.members.keys()
        return members - {self._quorum.node_id} if self._quorum.self_is_voter else members | {_SILENT_MEMBER}
