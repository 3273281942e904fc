"""A worker thread for disk I/O that would block the event loop.

Jobs run one at a time in FIFO order, so a file is never closed under a reader and a snapshot never has two writers. A
job may use only immutable values and objects that this thread owns. Its result is delivered on the event loop.

A job that raises or hangs stops the node, because the state of the disk is then unknown.
"""

import asyncio
import queue
import threading
from collections.abc import Callable
from typing import Any, TypeVar

from runstate_cluster.runtime.fatal import Fatal, guarded

T = TypeVar("T")

HANG_TIMEOUT_S = 300.0  # syncing a large snapshot can take a minute; the WAL watchdog detects a hung disk sooner
MAX_CHECK_CREDIT_S = 0.5  # the most that one check adds to a job's run time, in case the process was suspended

_Job = tuple[Callable[[], Any], Callable[[Any], None]]


class DiskThread:
    """Implements `interfaces.Worker` with a thread. Create it on the event loop. `name` appears in log messages."""

    def __init__(self, fatal: Fatal, name: str = "snapshot", hangs_s: float = HANG_TIMEOUT_S) -> None:
        self._loop = asyncio.get_running_loop()
        self._fatal = fatal
        self._name = name
        self._hang_timeout_s = hangs_s
        self._jobs: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        self._submitted = self._finished = 0
        self._watched: tuple[int, float] = (0, 0.0)  # (jobs finished at the last check, seconds without progress)
        self._closed = False
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)
        self._thread.start()

    def submit(self, job: Callable[[], T], done: Callable[[T], None] = lambda _: None) -> None:
        """Run a job in the thread, then call `done` with its result on the event loop."""
        assert not self._closed
        self._submitted += 1
        self._jobs.put((job, done))

    async def run(self, job: Callable[[], T]) -> T:
        """Run a job and await its result. An exception propagates to the caller and does not stop the node."""
        result: asyncio.Future[T] = self._loop.create_future()

        def tried() -> Callable[[], None]:
            try:
                value = job()
            except BaseException as error:
                return lambda error=error: result.set_exception(error)  # type: ignore[misc]
            return lambda: result.set_result(value)

        self.submit(tried, lambda deliver: None if result.done() else deliver())
        return await result

    def check_hang(self, elapsed_s: float) -> None:
        """Stop the node if a job hangs. Call periodically on the event loop, with the time since the last call."""
        finished, waited_s = self._watched
        if self._submitted == self._finished or finished != self._finished:
            self._watched = (self._finished, 0.0)
            return
        waited_s += min(elapsed_s, MAX_CHECK_CREDIT_S)
        self._watched = (finished, waited_s)
        if waited_s >= self._hang_timeout_s:
            self._fatal(f"the {self._name} thread has hung for {waited_s:.0f} s: the disk is not responding")

    def close(self) -> None:
        """Wait for the queued jobs, discard their results and end the thread."""
        if not self._closed:
            self._closed = True
            self._jobs.put(None)
            self._thread.join()

    def _work(self) -> None:
        while (task := self._jobs.get()) is not None:
            job, done = task
            try:
                result = job()
            except BaseException as error:
                self._post(self._failed, error)
                return
            self._post(self._done, done, result)

    def _post(self, callback: Callable[..., None], *args: Any) -> None:
        if not self._closed and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(callback, *args)

    def _failed(self, error: BaseException) -> None:
        if not self._closed:
            self._fatal(f"the {self._name} thread failed: {error}", error)

    def _done(self, done: Callable[[Any], None], result: Any) -> None:
        self._finished += 1
        if not self._closed:
            guarded(self._fatal, f"handling a result of the {self._name} thread", done)(result)
