"""Check the responses that callers received against the log.

The log is replayed on a separate state machine. Each response must match the outcome at the index that it reports. For
any operation, this detects a response that belongs to another operation, is in no log or has the wrong content. Order
is checked during the run: a request sent after a response must be applied after it.
"""

from __future__ import annotations

from collections.abc import Mapping

from runstate_cluster.raft.state import ENTRY
from runstate_cluster.runtime.interfaces import LogRecord
from runstate_statemachine.machine import Machine, Outcome
from runstate_statemachine.schema.log_entry import decode_entry, decode_operation


class History:
    """The responses received so far. `index` is the highest log index that any of them reported."""

    def __init__(self) -> None:
        self.index = 0
        self.told: list[tuple[bytes, Outcome]] = []

    def tell(self, operation: bytes, asked_behind: int, outcome: Outcome) -> None:
        """Record a response. `asked_behind` is the value of `index` when the request was sent."""
        assert outcome.replayed or outcome.index > asked_behind, (
            f"applied at {outcome.index}, but sent after the response for {asked_behind}: {decode_operation(operation)}"
        )
        self.index = max(self.index, outcome.index)
        self.told.append((operation, outcome))

    def check(self, log: Mapping[int, LogRecord]) -> Machine:
        """Replay `log` (all applied entries, by index), check each response, and return the state machine."""
        machine = Machine()
        decided: dict[tuple[int, int], tuple[bytes, Outcome]] = {}
        for index, (command, _, _) in sorted(log.items()):
            if command[0] == ENTRY:
                entry = decode_entry(command[1:])
                outcomes = machine.apply(index, entry).outcomes
                for position, told in enumerate(zip(entry.operations, outcomes, strict=True)):
                    decided[index, position] = told
        assert not machine.internal_errors
        for operation, outcome in self.told:
            there, came_to = decided[outcome.index, outcome.position]
            if outcome.replayed:
                asked, first = decode_operation(operation), decode_operation(there)
                assert (asked.name, asked.space, asked.idempotency) == (first.name, first.space, first.idempotency)
                assert (outcome.status, outcome.body) == (came_to.status, came_to.body), (outcome, came_to)
            else:
                assert (operation, outcome) == (there, came_to), (decode_operation(operation), outcome, came_to)
        return machine
