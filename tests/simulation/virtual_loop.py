"""An asyncio event loop on virtual time, which jumps to the next timer instead of waiting. It allows no real I/O."""

import asyncio
import selectors
from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")

ROUNDS_TO_END = 20  # of the loop, for tasks that are cancelled while they wait for one another


class NodeEnded(BaseException):
    """A node called `fatal`. In a process of its own nothing would run after it."""


class _JumpingSelector(selectors.SelectSelector):
    """Has nothing to read; where another one would wait, it moves the loop's time."""

    loop: "VirtualLoop"

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout is None:
            raise RuntimeError("everybody waits and no timer is set: a deadlock")
        self.loop.now += max(timeout, 0.0)
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    """now: virtual seconds. Callbacks of one moment run in the order in which they were scheduled."""

    def __init__(self, now: float = 1000.0) -> None:
        self.now = now
        selector = _JumpingSelector()
        selector.loop = self
        super().__init__(selector)
        self.errors: list[dict[str, Any]] = []
        self.set_exception_handler(lambda _, context: self._keep(context))

    def _keep(self, context: dict[str, Any]) -> None:
        if not isinstance(context.get("exception"), NodeEnded):
            self.errors.append(context)

    def time(self) -> float:
        return self.now

    def _cancel_all(self) -> None:
        """Until all have ended: one that is left is complained about later, when it is collected in another's time."""
        for _ in range(ROUNDS_TO_END):
            left = asyncio.all_tasks(self)
            if not left:
                return
            for task in left:
                task.cancel()
            self.run_until_complete(asyncio.sleep(0))
        raise RuntimeError(f"tasks that do not end when they are cancelled: {asyncio.all_tasks(self)}")

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run to the end, cancel what is left, close. Raises the first error that a callback let out."""
        try:
            result = self.run_until_complete(coroutine)
            self._cancel_all()
        finally:
            self.close()
        for context in self.errors:
            raise context.get("exception") or RuntimeError(f"{context['message']} {context.get('task', '')}")
        return result
