"""Make a child process exit when its supervisor does, even if the supervisor is killed.

Linux sends a chosen signal when the parent exits (PR_SET_PDEATHSIG in `prctl(2)`). SIGKILL is used because nodes are
crash-safe, and a signal handler could be slow or stuck. The child requests the signal itself, so it must then check
that the parent has not already exited. On other systems, a thread polls the parent's PID.
"""

import ctypes
import os
import signal
import threading
import time

_PR_SET_PDEATHSIG = 1
POLL_SECONDS = 0.2


def die_with(parent_pid: int) -> bool:
    """Request SIGKILL when the parent exits. Return False if it already has, in which case the caller must exit."""
    libc = ctypes.CDLL(None, use_errno=True)
    if hasattr(libc, "prctl"):
        if libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) != 0:
            raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG) failed")
    elif os.getppid() == parent_pid:
        threading.Thread(target=_poll, args=(parent_pid,), name="parent-watch", daemon=True).start()
    return os.getppid() == parent_pid


def _poll(parent_pid: int) -> None:
    while os.getppid() == parent_pid:
        time.sleep(POLL_SECONDS)
    os.kill(os.getpid(), signal.SIGKILL)
