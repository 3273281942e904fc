"""Record every committed member list, and check the invariants of membership changes while a simulation runs."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field

from runstate_cluster.raft.state import ENTRY, RaftState
from runstate_statemachine.machine import Machine
from runstate_statemachine.schema.log_entry import decode_entry, decode_operation

# Listed here instead of imported, so that an operation that the product forgets to serialize is noticed.
CHANGES = {f"cluster.{name}" for name in ("add-member", "remove-member", "admit-node", "list-node", "drop-member")}


@dataclass(frozen=True)
class Members:
    """The members from the entry at `index` on. Voters and learners map to incarnations; a learner's may be 0."""

    index: int = field(compare=False)
    voters: Mapping[str, int]
    learners: Mapping[str, int] = field(default_factory=dict)
    leaving: str | None = None

    @property
    def ids(self) -> list[str]:
        return sorted([*self.voters, *self.learners, *([self.leaving] if self.leaving else [])])

    @property
    def is_stable(self) -> bool:
        return not self.learners and self.leaving is None


class MemberHistory:
    """The member lists that any node has applied. `watchers` get the first node to apply each one, and the list."""

    def __init__(self, voters: Mapping[str, int]) -> None:
        self.lists = [Members(1, voters)]
        self.watchers: list[Callable[[str, Members], None]] = []

    @property
    def current(self) -> Members:
        return self.lists[-1]

    def since(self, index: int) -> list[Members]:
        """Return the list that was in force at `index`, and all later ones."""
        return self.lists[max(sum(members.index <= index for members in self.lists) - 1, 0) :]

    def on_committed(self, node_id: str, index: int, machine: Machine) -> None:
        """Record the members after an entry that no other node has applied yet."""
        learners = {name: learner.incarnation for name, learner in machine.learners().items()}
        leaving = machine.leaving()
        members = Members(index, dict(machine.members()), learners, None if leaving is None else leaving.node_id)
        if members != self.current:
            changed = members.voters.items() ^ self.current.voters.items()
            assert len(changed) <= 1, f"entry {index} changes several voters: {sorted(changed)}"
            self.lists.append(members)
            for watch in list(self.watchers):
                watch(node_id, members)

    def check_removed(self, node_id: str, joined_index: int) -> None:
        """Check that a node that exits as removed was dropped after the list by which its disk joined."""
        assert any(node_id not in members.ids for members in self.since(joined_index)), (
            f"{node_id} exits as removed, but has been a member since it joined at index {joined_index}"
        )


def check_append(state: RaftState, command: bytes) -> None:
    """Check that a leader appends a change only as an entry of its own, and after applying the previous one."""
    names = _operations(command)
    if state.is_leader and CHANGES.intersection(names):
        assert len(names) == 1, f"a membership change shares its entry: {names}"
        waiting = list(_changes_after(state, state.applied_index))
        assert not waiting, f"{state.node_id} appends {names[0]} before it has applied the change at {waiting[0]}"


def check_recovered(state: RaftState) -> None:
    """Check that a restarted node knows all changes in its log to be committed, except perhaps the last one."""
    unknown = list(_changes_after(state, state.commit_index))
    assert len(unknown) <= 1, f"{state.node_id} restarts with commit index {state.commit_index} and changes {unknown}"


def _changes_after(state: RaftState, after: int) -> Iterator[int]:
    if after < state.last_index:
        for command, index, _ in state.records(after + 1, state.last_index - after, 1 << 62):
            if CHANGES.intersection(_operations(command)):
                yield index


def _operations(command: bytes) -> list[str]:
    """Return the names of an entry's operations. For speed, returns none unless one concerns the cluster."""
    if command[0] != ENTRY or b"cluster." not in command:
        return []
    return [decode_operation(operation).name for operation in decode_entry(command[1:]).operations]
