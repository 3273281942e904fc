"""Apply committed entries to the state machine in log order, and deliver their outcomes.

Entries are applied in time slices, so that a long backlog does not block the event loop. An exception from the state
machine or a subscriber stops the node before it sends anything else. The entry is applied again after the restart.
"""

from collections.abc import Callable, Sequence

from runstate_cluster.raft.context import RaftContext
from runstate_cluster.raft.proposer import Proposer
from runstate_cluster.raft.state import ENTRY, NO_OP
from runstate_cluster.replica.divergence_check import DivergenceCheck
from runstate_cluster.replica.schedulers.deadline_proposer import DeadlineProposer
from runstate_cluster.runtime import failpoints
from runstate_cluster.runtime.fatal import InvariantViolation
from runstate_cluster.wal.archive import Archive
from runstate_statemachine.machine import ApplyResult
from runstate_statemachine.membership.genesis import CHECKPOINT
from runstate_statemachine.schema.log_entry import decode_entry

BEFORE_APPLY = failpoints.declare("apply.before", "a committed entry is about to be applied")
AFTER_APPLY = failpoints.declare("apply.after", "an entry is applied but its callers have no outcome yet")

SLICE_S = 0.02
_CHECKPOINT = [CHECKPOINT]


class Applier:
    """Feeds committed entries to the state machine.

    Args:
        subscribers: Called after each entry with its index and its effects.
        archive: If given, receives a copy of every command.
        on_applied: Called after each command with its index, term and size, and whether it is a checkpoint.
    """

    def __init__(
        self,
        context: RaftContext,
        proposer: Proposer,
        deadline_proposer: DeadlineProposer,
        divergence_check: DivergenceCheck,
        subscribers: Sequence[Callable[[int, ApplyResult], None]],
        archive: Archive | None,
        *,
        on_applied: Callable[[int, int, int, bool], None],
    ) -> None:
        self._state = context.state
        self._machine = context.machine
        self._proposer = proposer
        self._deadline_proposer = deadline_proposer
        self._divergence_check = divergence_check
        self._clocks = context.clocks
        self._metrics = context.metrics
        self._subscribers = subscribers
        self._archive = archive
        self._failpoints = context.failpoints
        self._on_applied = on_applied
        self._closed = False

    def apply_genesis(self) -> None:
        """Apply the first entry of the log, unless the state was loaded from a snapshot."""
        if self._state.applied_index:
            return
        self._state.apply_committed(self._apply, lambda: False)

    def apply_slice(self) -> bool:
        """Apply entries for about SLICE_S at most. Returns whether committed entries remain."""
        if self._state.applied_index == self._state.commit_index:
            return False
        ends_at = self._clocks.monotonic() + SLICE_S
        self._state.apply_committed(self._apply, lambda: not self._closed and self._clocks.monotonic() < ends_at)
        return self._state.applied_index < self._state.commit_index

    def close(self) -> None:
        """Stop the current slice after the entry that is being applied."""
        self._closed = True

    def _apply(self, index: int, term: int, command: bytes) -> None:
        if self._archive is not None:
            self._archive.add(index, term, command)
        kind, is_checkpoint = command[0], False
        if kind == ENTRY:
            is_checkpoint = self._apply_entry(index, term, command)
        elif kind == NO_OP:
            self._proposer.on_applied(term, (), ())
        else:
            raise InvariantViolation(f"failed to apply entry {index}: this build does not support command type {kind}")
        self._on_applied(index, term, len(command), is_checkpoint)

    def _apply_entry(self, index: int, term: int, command: bytes) -> bool:
        """Apply one entry, and return whether it is a checkpoint for the state hash check."""
        entry = decode_entry(memoryview(command)[1:])
        self._failpoints.reach(BEFORE_APPLY)
        started_at = self._clocks.monotonic()
        applied = self._machine.apply(index, entry)
        self._metrics.apply_seconds.observe(self._clocks.monotonic() - started_at)
        self._failpoints.reach(AFTER_APPLY)
        self._metrics.operations_applied += len(applied.outcomes)
        self._divergence_check.on_applied(index, self._machine.chain)
        self._proposer.on_applied(term, entry.origins, applied.outcomes)
        self._deadline_proposer.on_applied(applied, self._clocks.monotonic())
        for subscriber in self._subscribers:
            subscriber(index, applied)
        return entry.operations == _CHECKPOINT
