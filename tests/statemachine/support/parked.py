"""Check that parked requests (`declarations.Park`) never miss a wakeup.

Work may become available only when a topic of the offer changes or its `again_at_ms` passes. `checked` verifies
separately that an offer matches what the operation delivers.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from runstate_statemachine.core.declarations import OPERATIONS
from runstate_statemachine.machine import Machine
from runstate_statemachine.schema.errors import SCOPE_CANCELLED, ApiError
from runstate_statemachine.schema.log_entry import decode_operation
from runstate_statemachine.store.tables import Topic
from tests.statemachine.support.result import Result

Waiting = tuple[str, Any, str, bytes]  # operation, request, space, actor


class Parked:
    """Tracks requests that are waiting for work."""

    def __init__(self) -> None:
        self._waiting: list[Waiting] = []
        self._offered: list[tuple[set[Topic], int | None]] = []

    def asked(self, operation: bytes, result: Result) -> None:
        """Park the request if it just got an empty response."""
        command = decode_operation(operation)
        declared = OPERATIONS[command.name]
        if declared.park is not None and result.status == 204:
            request = msgspec.json.decode(command.arguments, type=declared.request)
            self._waiting = [*self._waiting[-5:], (command.name, request, command.space, command.actor)]

    def before(self, machine: Machine) -> None:
        """Record each request's topics, as a node does, and drop the requests that can now be served."""
        left, self._offered = [], []
        for waiting in self._waiting:
            try:
                offer = machine.offer(*waiting)
            except ApiError:
                continue
            if not offer.count:
                left.append(waiting)
                self._offered.append((set(offer.topics), offer.again_at_ms))
        self._waiting = left

    def clear(self) -> None:
        """Drop all parked requests."""
        self._waiting = []

    def after(self, machine: Machine, touched: Sequence[Topic]) -> None:
        """Check that every request that would now get work or an error was woken."""
        for waiting, (topics, again_at_ms) in zip(self._waiting, self._offered, strict=True):
            try:
                something = machine.offer(*waiting).count > 0
            except ApiError as refused:  # the HTTP layer handles revoked keys and closed spaces
                something = refused.error is SCOPE_CANCELLED
            timed = again_at_ms is not None and again_at_ms <= machine.wall_now_ms
            assert not something or timed or topics.intersection(touched), f"{waiting} was not woken"
