"""Count majorities among the voters, which the replicated state lists by node ID and incarnation.

An incarnation is the random ID of a data directory. A message counts towards a majority only if the sender's
incarnation is the listed one. A node that lost its disk returns with a new incarnation, so it cannot contradict a vote
or an acknowledgement that only the old disk recorded.
"""

from collections.abc import Callable, Iterable, Mapping

from runstate_statemachine.core.cluster_record import LeavingMember


class Quorum:
    """Majority checks against the most recently applied member list.

    Args:
        members: Returns the listed incarnation of each node ID.
        node_id: This node's ID.
        incarnation: This node's incarnation.
        leaving: Returns the member that is being removed, if any.
    """

    def __init__(
        self,
        members: Callable[[], Mapping[str, int]],
        node_id: str,
        incarnation: int,
        leaving: Callable[[], LeavingMember | None] = lambda: None,
    ) -> None:
        self._members = members
        self._leaving = leaving
        self.node_id = node_id
        self.incarnation = incarnation

    @property
    def members(self) -> Mapping[str, int]:
        return self._members()

    @property
    def size(self) -> int:
        """The number of voters that form a majority."""
        return len(self._members()) // 2 + 1

    @property
    def self_is_voter(self) -> bool:
        return self.is_voter(self.node_id, self.incarnation)

    @property
    def self_may_campaign(self) -> bool:
        """Whether this node is a voter, or was one until a removal that is not complete.

        A leaving node does not count its own vote. It may be the only node that can win, if it has the longest log and
        the others do not know yet that its removal is committed (thesis 4.2.2).
        """
        return self.self_is_voter or self._leaving() == LeavingMember(self.node_id, self.incarnation)

    def is_voter(self, node_id: str, incarnation: int) -> bool:
        return self._members().get(node_id) == incarnation

    def is_majority(self, node_ids: Iterable[str]) -> bool:
        """Return whether these nodes form a majority. The caller must have checked their incarnations."""
        members = self._members()
        return len({node for node in node_ids if node in members}) >= len(members) // 2 + 1

    def reached_by_majority(self, values: Mapping[str, int]) -> int:
        """Return the largest value that a majority of voters has reached. A missing voter counts as 0."""
        ranked = sorted((values.get(node, 0) for node in self._members()), reverse=True)
        return ranked[self.size - 1] if ranked else 0
