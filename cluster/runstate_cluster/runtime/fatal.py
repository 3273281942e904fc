"""Stop the process immediately after an unrecoverable error.

A node that continued could apply an entry twice or acknowledge a write that is not durable. Any exception in an
iteration, a message handler or a tick therefore exits the process before it sends anything else. The supervisor
restarts the node, which recovers from its snapshot and WAL. Code on this path must not clean up, flush buffers to peers
or raise.
"""

import errno
import logging
import os
import threading
import time
from collections.abc import Callable
from typing import NoReturn, ParamSpec, Protocol, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

EXIT_STATUS = 70  # EX_SOFTWARE of sysexits.h: an internal error was detected
SYNC_TIMEOUT_S = 5.0

OUT_OF_MEMORY = (
    "out of memory. Raise the node's memory limit (cgroup, RLIMIT_DATA or RLIMIT_AS) or add memory, then restart it. "
    "No acknowledged write is lost"
)
_OUT_OF_MEMORY_LINE = f"this node stops: {OUT_OF_MEMORY}\n".encode()

_CAUSES_MAX = 32  # a chain of causes can be a cycle

log = logging.getLogger("cluster.fatal")

_reserve = [
    bytes(4 << 20)
]  # never touched, so not resident; freed to let the last message be formatted under an rlimit


class InvariantViolation(Exception):
    """A safety invariant does not hold. Never catch this exception: it must reach `fatal`."""


class AddressSpaceError(MemoryError):
    """A file could not be mapped. More memory would not help, so `fatal` reports this message instead."""


class Fatal(Protocol):
    """Stops the node. Tests inject an implementation that raises, so that several nodes can share a process."""

    def __call__(self, reason: str, error: BaseException | None = None) -> NoReturn: ...


def fatal(reason: str, error: BaseException | None = None) -> NoReturn:
    """Log a one-line reason for the operator and exit with EXIT_STATUS.

    If `error` comes from a lack of memory, that is the reason, whichever component happened to allocate last.
    """
    try:
        _reserve.clear()
        if isinstance(error, AddressSpaceError):
            reason = str(error)
        elif is_out_of_memory(error):
            reason = OUT_OF_MEMORY
        log.critical("this node stops: %s", reason, exc_info=error)
        for handler in logging.getLogger().handlers:
            handler.flush()
    except MemoryError:
        os.write(2, _OUT_OF_MEMORY_LINE)
    finally:
        os._exit(EXIT_STATUS)


def is_out_of_memory(error: BaseException | None) -> bool:
    """Return whether an exception is a failed allocation, or was raised while one was being handled."""
    for _ in range(_CAUSES_MAX):
        if error is None:
            break
        if isinstance(error, MemoryError) or (isinstance(error, OSError) and error.errno == errno.ENOMEM):
            return True
        error = error.__cause__ or error.__context__
    return False


def guarded(end: Fatal, what: str, function: Callable[P, T]) -> Callable[P, T]:
    """Wrap a function so that any exception stops the node. `what` names the activity in the log message."""

    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return function(*args, **kwargs)
        except MemoryError as error:
            end(OUT_OF_MEMORY, error)  # formatting a message could fail too
        except BaseException as error:
            end(f"{what} failed: {type(error).__name__}: {error}", error)

    return call


class SyncWatchdog:
    """Stops the node if a WAL sync hangs, which would otherwise stall it silently.

    It polls from its own thread, because a sync can block the event loop. It counts polls instead of elapsed time, so a
    process that is suspended during a sync (SIGSTOP, a paused VM) survives when it resumes.
    """

    def __init__(self, end: Fatal, hangs_s: float = SYNC_TIMEOUT_S, look_s: float = 0.25) -> None:
        self._fatal = end
        self._poll_s = look_s
        self._max_polls = round(hangs_s / look_s)
        self._begun = self._ended = 0
        self._began_at = 0.0
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="sync-watch", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()

    def run(self, sync: Callable[[], None]) -> float:
        """Run one sync under the watchdog, and return its duration in seconds."""
        self.begin()
        sync()
        return self.end()

    def begin(self) -> None:
        """Mark the start of a sync. Only one may run at a time."""
        self._began_at = time.perf_counter()
        self._begun += 1

    def end(self) -> float:
        """Mark the end of the sync, and return its duration in seconds."""
        self._ended = self._begun
        return time.perf_counter() - self._began_at

    def _watch(self) -> None:
        seen, polls = 0, 0
        while not self._stopped.wait(self._poll_s):
            begun = self._begun
            polls = polls + 1 if begun == seen and self._ended != begun else 0
            seen = begun
            if polls >= self._max_polls:
                self._fatal(f"a WAL sync has hung for {polls * self._poll_s:.0f} s: the disk is not responding")
