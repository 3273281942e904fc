"""Asyncio tasks that run alongside the Raft loop and are cancelled when the node stops."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from runstate_cluster.runtime.fatal import Fatal


class BackgroundTasks:
    """A group of tasks. An exception in any of them stops the node, and `what` names them in that log message."""

    def __init__(self, fatal: Fatal, what: str) -> None:
        self._fatal = fatal
        self._what = what
        self._running: set[asyncio.Task[None]] = set()

    def start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(self._guard(work))
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return task

    async def _guard(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        try:
            await work()
        except asyncio.CancelledError:
            raise
        except BaseException as error:
            self._fatal(f"{self._what} failed: {type(error).__name__}: {error}", error)

    def cancel(self) -> None:
        for task in self._running:
            task.cancel()
