"""An asyncio event loop on virtual time, which jumps to the next timer instead of waiting. It allows no real I/O."""

import asyncio
import selectors
from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")

ROUNDS_TO_END = 20  # loop iterations allowed for cancelled tasks that wait for each other


class NodeEnded(BaseException):
    """A node called `fatal`. In a real process, no code would run after that call."""


class _JumpingSelector(selectors.SelectSelector):
    """A selector without I/O, which advances the loop's time instead of blocking."""

    loop: VirtualLoop

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout is None:
            raise RuntimeError("everybody waits and no timer is set: a deadlock")
        self.loop.now += max(timeout, 0.0)
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop whose time is `now`, in virtual seconds. Simultaneous callbacks run in FIFO order."""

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

    @property
    def idle_s(self) -> float:
        """The time until the next callback. Nothing can change before then."""
        return 0.0 if self._ready or not self._scheduled else max(self._scheduled[0].when() - self.now, 0.0)

    def _cancel_all(self) -> None:
        """Cancel all tasks and wait for them. A leftover task would cause a warning during a later test."""
        for _ in range(ROUNDS_TO_END):
            left = asyncio.all_tasks(self)
            if not left:
                return
            for task in left:
                task.cancel()
            self.run_until_complete(asyncio.sleep(0))
        raise RuntimeError(f"tasks that do not end when they are cancelled: {asyncio.all_tasks(self)}")

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run the coroutine, cancel the remaining tasks and close the loop. Raises the first callback error."""
        try:
            result = self.run_until_complete(coroutine)
            self._cancel_all()
        finally:
            self.close()
        for context in self.errors:
            raise context.get("exception") or RuntimeError(f"{context['message']} {context.get('task', '')}")
        return result
