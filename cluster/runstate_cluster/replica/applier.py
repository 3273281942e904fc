"""Committed commands, in log order, to the machine, and its outcomes to whoever waits for them.

A slice at a time, so that a long log does not keep the loop from answering. An exception of the machine or of a
subscriber ends the node before anything else leaves it; the command is applied again, once, after the restart.
"""

from collections.abc import Callable, Sequence

from runstate_cluster.raft.proposer import Proposer
from runstate_cluster.raft.state import ENTRY, NO_OP, RaftState
from runstate_cluster.replica.deadline_proposer import DeadlineProposer
from runstate_cluster.replica.divergence_check import DivergenceCheck
from runstate_cluster.runtime import failpoints
from runstate_cluster.runtime.fatal import InvariantViolation
from runstate_cluster.runtime.interfaces import Clocks
from runstate_cluster.runtime.metrics import Metrics
from runstate_cluster.wal.archive import Archive
from runstate_statemachine.machine import ApplyResult, Machine
from runstate_statemachine.membership.genesis import CHECKPOINT
from runstate_statemachine.schema.log_entry import decode_entry

BEFORE_APPLY = failpoints.declare("apply.before", "a committed entry is about to be applied")
AFTER_APPLY = failpoints.declare("apply.after", "an entry is applied, its callers have not been told")

SLICE_S = 0.02
_IMAGE_HERE = [CHECKPOINT]


class Applier:
    """subscribers: called after each entry with its index and what it did. archive: gets every command, if given."""

    def __init__(
        self,
        engine: RaftState,
        machine: Machine,
        proposer: Proposer,
        duties: DeadlineProposer,
        digests: DivergenceCheck,
        clocks: Clocks,
        metrics: Metrics,
        subscribers: Sequence[Callable[[int, ApplyResult], None]],
        archive: Archive | None,
        points: failpoints.Failpoints,
        *,
        on_applied: Callable[[int, int, int, bool], None],
    ) -> None:
        self._state = engine
        self._machine = machine
        self._proposer = proposer
        self._deadline_proposer = duties
        self._divergence_check = digests
        self._clocks = clocks
        self._metrics = metrics
        self._subscribers = subscribers
        self._archive = archive
        self._failpoints = points
        self._on_applied = on_applied
        self._closed = False

    def apply_genesis(self) -> None:
        """Genesis, which every cluster's log begins with, when the state comes from no image."""
        if self._state.applied_index:
            return
        self._state.apply_committed(self._apply, lambda: False)

    def apply_slice(self) -> bool:
        """Apply for a while. Returns whether there is more."""
        if self._state.applied_index == self._state.commit_index:
            return False
        ends_at = self._clocks.monotonic() + SLICE_S
        self._state.apply_committed(self._apply, lambda: not self._closed and self._clocks.monotonic() < ends_at)
        return self._state.applied_index < self._state.commit_index

    def close(self) -> None:
        """Apply nothing more."""
        self._closed = True

    def _apply(self, index: int, term: int, command: bytes) -> None:
        if self._archive is not None:
            self._archive.add(index, term, command)
        kind, marked = command[0], False
        if kind == ENTRY:
            marked = self._apply_entry(index, term, command)
        elif kind == NO_OP:
            self._proposer.on_applied(term, (), ())
        else:
            raise InvariantViolation(f"entry {index} holds a command of type {kind}, which this build does not know")
        self._on_applied(index, term, len(command), marked)

    def _apply_entry(self, index: int, term: int, command: bytes) -> bool:
        """Returns whether the entry says "image here"."""
        entry = decode_entry(memoryview(command)[1:])
        self._failpoints.reach(BEFORE_APPLY)
        begun = self._clocks.monotonic()
        applied = self._machine.apply(index, entry)
        self._metrics.apply_seconds.observe(self._clocks.monotonic() - begun)
        self._failpoints.reach(AFTER_APPLY)
        self._metrics.operations_applied += len(applied.outcomes)
        self._divergence_check.on_applied(index, self._machine.chain)
        self._proposer.on_applied(term, entry.origins, applied.outcomes)
        self._deadline_proposer.on_applied(applied, self._clocks.monotonic())
        for subscriber in self._subscribers:
            subscriber(index, applied)
        return entry.operations == _IMAGE_HERE
