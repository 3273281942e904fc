"""Check that long polls never miss a wakeup: any change that settles one must touch one of its topics."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from runstate_statemachine.core.declarations import QUERIES
from runstate_statemachine.machine import Machine
from runstate_statemachine.schema.errors import ApiError
from runstate_statemachine.store.tables import Topic


class Polls:
    """Tracks long polls that are not settled yet."""

    def __init__(self) -> None:
        self._waiting: list[tuple[str, Any, str, bytes]] = []
        self._topics: list[set[Topic]] = []

    def asked(self, machine: Machine, name: str, raw: bytes, space: str, actor: bytes | None) -> None:
        """Track the query if it is a long poll and its response is not settled."""
        declared = QUERIES[name]
        if declared.settled is None or actor is None:
            return
        request = msgspec.json.decode(raw, type=declared.request)
        answer = machine.query(name, request, space, actor)
        if not declared.settled(answer):
            request = request if declared.again is None else declared.again(request, answer)
            self._waiting = [*self._waiting[-5:], (name, request, space, actor)]

    def before(self, machine: Machine) -> None:
        """Record each poll's topics, as a node does when it starts to wait."""
        self._topics = []
        for name, request, space, actor in self._waiting:
            topics = QUERIES[name].topics
            assert topics is not None
            self._topics.append(set(topics(machine.view(space, actor), request)))

    def after(self, machine: Machine, touched: Sequence[Topic]) -> None:
        """Check that every poll that is now settled was woken."""
        left = []
        for waiting, topics in zip(self._waiting, self._topics, strict=True):
            name, request, space, actor = waiting
            try:
                answer = machine.query(name, request, space, actor)
            except ApiError:
                continue
            settled = QUERIES[name].settled
            assert settled is not None
            if settled(answer):
                assert topics.intersection(touched), f"{name} {request} was not woken for {answer}"
            else:
                left.append(waiting)
        self._waiting = left

    def clear(self) -> None:
        """Drop all long polls."""
        self._waiting = []
