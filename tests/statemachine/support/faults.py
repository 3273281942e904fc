"""Fault injection: make every operation and due item raise after it has done its work."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import cache, wraps
from typing import Any

from runstate_statemachine.core.declarations import OPERATIONS
from runstate_statemachine.idempotency.late_copies import FENCES
from runstate_statemachine.machine import Outcome
from runstate_statemachine.schema.errors import ApiError
from runstate_statemachine.schema.log_entry import decode_entry
from runstate_statemachine.store.tables import DUE_KINDS
from tests.statemachine.support.driver import Driver


class FaultyDriver(Driver):
    """Applies every entry twice: first with a fault in each operation and due item, then normally.

    The first attempt must be rolled back completely, so that it does not affect the second.
    """

    def append(self, data: bytes) -> list[Outcome]:
        if self.log:
            index = len(self.log) + 1
            self.log.append((index, data))
            with failing(), self.expecting_defects():
                one, two = (machine.apply(index, decode_entry(data)) for machine in (self.first, self.second))
            assert one == two, (index, one, two)
            assert self.first.chain == self.second.chain, index
            assert {table for table, _ in one.touched} <= {FENCES.name}, one.touched
        return super().append(data)


@contextmanager
def failing() -> Iterator[None]:
    """Make every operation and due item raise after it has done its work."""
    operations, due_kinds = dict(OPERATIONS), dict(DUE_KINDS)
    try:
        OPERATIONS.update({name: _faulty(one, "apply") for name, one in operations.items()})
        DUE_KINDS.update({kind: (table, _faulty(due, "run")) for kind, (table, due) in due_kinds.items()})
        yield
    finally:
        OPERATIONS.update(operations)
        DUE_KINDS.update(due_kinds)


@cache
def _faulty(declared: Any, name: str) -> Any:
    """Return a copy of the declaration in which the named function raises."""
    return replace(declared, **{name: _raising(getattr(declared, name))})


def _raising(run: Any) -> Any:
    @wraps(run)
    def fail(*arguments: Any) -> Any:
        try:
            run(*arguments)
        except ApiError as rejection:
            if rejection.record is not None:
                rejection.record = _raising(rejection.record)
            raise
        raise KeyError("put in by a test")

    return fail
