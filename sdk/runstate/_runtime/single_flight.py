"""Questions whose answers stay true, asked once however many callers want to know at the same time.

A caller that goes away takes the answer from nobody else. What failed is asked again by the next who wants to know.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Hashable
from typing import Any, TypeVar

T = TypeVar("T")


class SingleFlightCache:
    """For the private loop alone."""

    def __init__(self) -> None:
        self._values: dict[Hashable, Any] = {}
        self._in_flight: dict[Hashable, asyncio.Task[Any]] = {}

    async def get(self, question: Hashable, ask: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """The answer to a question. ask: gets it from the cluster."""
        answer: T
        if question in self._values:
            answer = self._values[question]
            return answer
        loop, asking = asyncio.get_running_loop(), self._in_flight.get(question)
        if asking is None or asking.get_loop() is not loop:  # a forked process inherits what nobody asks any more
            asking = self._in_flight[question] = loop.create_task(ask())
            asking.add_done_callback(lambda task: self._on_done(question, task))
        answer = await asyncio.shield(asking)
        return answer

    def _on_done(self, question: Hashable, task: asyncio.Task[Any]) -> None:
        if self._in_flight.get(question) is task:
            del self._in_flight[question]
        if not task.cancelled() and task.exception() is None:
            self._values[question] = task.result()
