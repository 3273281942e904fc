"""How a node's journal is made durable: the loop stands still for as long as the disk takes, or a thread waits for it.

The thread does nothing but the flush of a file that is written already, so that it touches nothing of the journal. (The
kernel's asynchronous I/O would need no thread; its flush waits for a worker of the kernel, and took longer.)
"""

import os
import threading
from collections.abc import Callable

from runstate_cluster.runtime import failpoints
from runstate_cluster.runtime.disk_thread import DiskThread
from runstate_cluster.runtime.fatal import SyncWatchdog
from runstate_cluster.wal.log import Wal

FLUSH = failpoints.declare("journal.flush", "a transaction is written and about to be flushed behind the loop")


class WalSyncer:
    """`runstate_cluster.runtime.interfaces.SyncPort` over a journal on a disk. Whatever may hang there is watched."""

    def __init__(
        self, journal: Wal, watch: SyncWatchdog, thread: DiskThread, points: failpoints.Failpoints | None = None
    ) -> None:
        self._wal = journal
        self._watch = watch
        self._thread = thread
        self._points = points or failpoints.Failpoints()
        self._flushed = threading.Event()

    def run(self) -> float:
        return self._watch.run(self._wal.sync)

    def begin(self, done: Callable[[float], None]) -> bool:
        self._watch.begin()
        file = self._wal.begin_sync()
        if file is None:
            self._watch.end()
            return False

        def flush() -> tuple[float, OSError | None]:
            failure = None
            try:
                self._points.reach(FLUSH)
                os.fdatasync(file)
            except OSError as error:
                failure = error
            seconds = self._watch.end()  # here and not on the loop, whose delays are none of the disk's
            self._flushed.set()
            return seconds, failure

        def flushed(result: tuple[float, OSError | None]) -> None:
            seconds, failure = result
            self._watch.run(lambda: self._wal.end_sync(failure))
            done(seconds)

        self._flushed.clear()
        self._thread.submit(flush, flushed)
        return True

    def wait(self) -> None:
        self._flushed.wait()  # for ever only if the thread failed; then the watch ends the node

    def close(self) -> None:
        """Wait for what is under way, still watched; it reaches nobody any more."""
        self._thread.close()
