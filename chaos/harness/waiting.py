"""Poll for a condition with a timeout. Tests use this instead of sleeping."""

import ctypes
import select
import socket
import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")

# The limit of any wait that is expected to succeed. It only ends a test that hangs, so it allows for a very slow host.
HANG_SECONDS = 120
# The limit of a wait that a default lease (30 s) or long poll (25 s) would also end, which would hide a fault.
BEFORE_EXPIRY_SECONDS = 20
POLL_SECONDS = 0.02
SLOWEST_POLL_SECONDS = 0.2
_SYS_PIDFD_OPEN = 434  # on x86-64 and ARM64


def eventually(condition: Callable[[], T], *, within_seconds: float = HANG_SECONDS, what: Callable[[], str] | str) -> T:
    """Poll until `condition` returns a true value, and return that value. Raises AssertionError on timeout.

    `what` describes the condition in the error. If it is a function, it is called on timeout and can report the last
    state. The interval grows to a tenth of the time waited, because most conditions send requests.
    """
    began = time.monotonic()
    while True:
        result = condition()
        if result:
            return result
        waited = time.monotonic() - began
        if waited > within_seconds:
            description = what if isinstance(what, str) else what()
            raise AssertionError(f"timed out after {within_seconds:g} s waiting for: {description}")
        time.sleep(min(max(POLL_SECONDS, waited / 10), SLOWEST_POLL_SECONDS))


def open_pidfd(pid: int) -> int:
    """Return a descriptor that becomes readable when the process exits.

    A Python that was built against old kernel headers, such as that of conda-forge, lacks `os.pidfd_open`.
    """
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(_SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), f"pidfd_open({pid}) failed")
    return descriptor


def wait_readable(connection: socket.socket, timeout_seconds: float | None) -> bool:
    """Return whether the socket has data, or is closed by its peer, within the timeout. None waits forever."""
    poller = select.poll()  # `select` rejects descriptors above 1023, which the proxies of a chaos run can reach
    poller.register(connection, select.POLLIN)
    return bool(poller.poll(None if timeout_seconds is None else max(0, timeout_seconds) * 1000))
