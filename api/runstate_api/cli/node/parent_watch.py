"""Make a child process exit when its supervisor does, even if the supervisor is killed.

Linux sends a chosen signal when the parent exits (PR_SET_PDEATHSIG in `prctl(2)`). SIGKILL is used because nodes are
crash-safe, and a signal handler could be slow or stuck. The child requests the signal itself, so it must then check
that the parent has not already exited.
"""

import ctypes
import os
import signal
import sys

_PR_SET_PDEATHSIG = 1


def die_with(parent_pid: int) -> bool:
    """Request SIGKILL when the parent exits. Return False if it already has, in which case the caller must exit.

    This works only on Linux. On other systems, the children of a killed supervisor must be stopped manually.
    """
    if sys.platform == "linux":
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) != 0:
            raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG) failed")
    return os.getppid() == parent_pid
