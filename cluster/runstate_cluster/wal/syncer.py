"""Sync the WAL, either blocking the event loop or with the fsync in a background thread.

The thread only calls fdatasync on a file that is already written, so it shares no WAL state with the loop. Kernel
asynchronous I/O would avoid the thread, but it is slower because its fsync waits for a kernel worker.
"""

import threading
from collections.abc import Callable

from runstate_cluster.runtime import failpoints
from runstate_cluster.runtime.disk_thread import DiskThread
from runstate_cluster.runtime.fatal import SyncWatchdog
from runstate_cluster.runtime.filesystem import sync_data
from runstate_cluster.wal.log import Wal

FLUSH = failpoints.declare("journal.flush", "a transaction is written and about to be synced in the background")


class WalSyncer:
    """`SyncPort` for an on-disk WAL. Every step that can hang runs under the sync watchdog."""

    def __init__(
        self, wal: Wal, watch: SyncWatchdog, thread: DiskThread, points: failpoints.Failpoints | None = None
    ) -> None:
        self._wal = wal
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
                sync_data(file)
            except OSError as error:
                failure = error
            seconds = self._watch.end()  # measured here, to exclude event loop delays
            self._flushed.set()
            return seconds, failure

        def flushed(result: tuple[float, OSError | None]) -> None:
            seconds, failure = result
            self._watch.run(lambda: self._wal.end_sync(failure))
            done(seconds)

        self._flushed.clear()
        self._thread.submit(flush, flushed)
        return True

    def is_flushed(self) -> bool:
        return self._flushed.is_set()

    def wait(self) -> None:
        self._flushed.wait()  # if the thread has failed, the watchdog stops the node

    def close(self) -> None:
        """Wait for a sync in progress, still under the watchdog. Its callback is not called."""
        self._thread.close()
