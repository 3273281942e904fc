"""A state machine that checks its invariants around every operation."""

from __future__ import annotations

from typing import Any, Self
from unittest.mock import patch

import msgspec

from runstate_statemachine import machine
from runstate_statemachine.core.declarations import OPERATIONS
from runstate_statemachine.idempotency.late_copies import FENCES
from runstate_statemachine.machine import Machine, Outcome
from runstate_statemachine.primitives.budgets.keys import KEYS
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.selection import budget_keys
from runstate_statemachine.schema.errors import ApiError
from runstate_statemachine.schema.log_entry import Command, decode_operation
from tests.statemachine.support.conformance import conforms
from tests.statemachine.support.state import SparseStore, differences, snapshot


class Replica(Machine):
    """A state machine with a sparse store."""

    def __init__(self) -> None:
        with patch.object(machine, "Store", SparseStore):
            super().__init__()

    def load(self, other: Machine, dump: dict[str, dict[bytes, bytes]]) -> Self:
        """Take over the state of another machine from its dump, as after a restart."""
        self.store.load(dump)
        self.index, self.chain = other.index, other.chain
        self.lease_now_ms, self.wall_now_ms = other.lease_now_ms, other.wall_now_ms
        return self


class CheckedMachine(Replica):
    """A state machine that checks outcomes against their declarations, and that rejected operations change nothing.

    Attributes:
        met: The internal errors that occurred.
    """

    def __init__(self, *, checked: bool) -> None:
        super().__init__()
        self.checked = checked
        self.met: list[Exception] = []
        self.on_internal_error = self.met.append

    def _run(self, index: int, position: int, data: bytes, entropy: bytes) -> Outcome:
        mark, told = len(self.store.changes), len(self.store.events)
        before = snapshot(self.store) if self.checked else None
        command = decode_operation(data)
        found, offered, shortcut = self._found(command), self._offered(command), self._shortcut(command)
        outcome = super()._run(index, position, data, entropy)
        changes = [change for change in self.store.changes[mark:] if change[0].table is not FENCES]
        if found is not None and not outcome.code and not outcome.replayed:
            assert (outcome.status, outcome.body) == (200, found), "the lookup and the operation disagree"
        if shortcut is not None and not outcome.code and not outcome.replayed:
            assert (outcome.status, outcome.body) == (200, shortcut), "the shortcut and the operation disagree"
            assert not changes, "the shortcut skips a change"
        if offered is not None and not outcome.code and not outcome.replayed:
            assert (outcome.status != 204 or self._passed_over(changes)) == offered, (
                "the offer and the delivery disagree"
            )
        events = [event[1] for _, event in self.store.events[told:]]
        if outcome.code and "budget.key-refused" in events:  # it marks the key, after any reset that is due
            changes = [] if "budget.reset" in events else [one for one in changes if one[0].table is not KEYS]
        if (outcome.code and not _leaves(command, outcome)) or outcome.replayed:
            assert not changes, f"{outcome.code} left changes: {changes}"
            if before is not None and len(self.store.changes) == mark:
                assert not (left := differences(before, snapshot(self.store))), (outcome.body, left)
        conforms(OPERATIONS[command.name], outcome, events)
        return outcome

    def _passed_over(self, changes: list[Any]) -> bool:
        """Return whether an admission has marked or failed a task because of the key of a budget."""
        tasks = [self.store.rows(MESSAGES).get(change[1]) for change in changes if change[0].table is MESSAGES]
        return any(task and (task.awaits or task.reason.startswith(budget_keys.REASON)) for task in tasks)

    def _found(self, command: Command) -> bytes | None:
        """Return the response that a node gives from a lookup, without proposing."""
        declared = OPERATIONS.get(command.name)
        if declared is None or declared.lookup is None:
            return None
        try:
            request = msgspec.json.decode(command.arguments, type=declared.request)
            found = self.look_up(command.name, request, command.space, command.actor)
        except ApiError, msgspec.ValidationError, msgspec.DecodeError:
            return None
        return None if found is None else msgspec.json.encode(found)

    def _shortcut(self, command: Command) -> bytes | None:
        """Return the response that a node gives from a shortcut, without proposing."""
        declared = OPERATIONS.get(command.name)
        if declared is None or declared.shortcut is None:
            return None
        try:
            request = msgspec.json.decode(command.arguments, type=declared.request)
            found = declared.shortcut(self.view(command.space, command.actor), request)
        except ApiError, msgspec.ValidationError, msgspec.DecodeError:
            return None
        return None if found is None else msgspec.json.encode(found)

    def _offered(self, command: Command) -> bool | None:
        """Return whether a node would propose the operation for a parked request."""
        declared = OPERATIONS.get(command.name)
        if declared is None or declared.park is None:
            return None
        try:
            request = msgspec.json.decode(command.arguments, type=declared.request)
            offer = self.offer(command.name, request, command.space, command.actor)
        except ApiError, msgspec.ValidationError, msgspec.DecodeError:
            return None
        assert all(often > 0 for _, often in offer.shared), "a waiter group would wait for available resources"
        return offer.count > 0

    def reloaded(self) -> CheckedMachine:
        """Return a copy of the state machine that is loaded from its dump."""
        return CheckedMachine(checked=self.checked).load(self, self.store.dump())


def _leaves(command: Command, outcome: Outcome) -> bool:
    """Return whether the operation leaves a wait queue, the only case in which an error response changes state.

    A waiter also leaves if its plan's concurrency limit prevents it from acquiring, and a hold if waiting can no
    longer help.
    """
    if command.name == "holds.take":
        return True
    takes = {declared.wait.take for declared in OPERATIONS.values() if declared.wait is not None}
    return command.name in takes and (b'"leave":true' in command.arguments or outcome.code == "CONCURRENCY_LIMITED")
