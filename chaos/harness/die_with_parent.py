"""Execute a command that is killed when its parent exits: `python -IS die_with_parent.py PARENT_PID COMMAND…`.

Test processes must not outlive a killed pytest. PR_SET_PDEATHSIG survives exec. This wrapper sets it because a
multithreaded parent cannot safely run Python between fork and exec.
"""

import ctypes
import os
import signal
import sys

_PR_SET_PDEATHSIG = 1


def die_with(parent: int) -> None:
    """Request SIGKILL when the parent exits, and exit now if it already has."""
    if ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG) failed")
    if os.getppid() != parent:
        sys.exit("failed to start the command: the parent process has exited")


def main() -> None:
    parent, command = int(sys.argv[1]), sys.argv[2:]
    die_with(parent)
    os.execv(command[0], command)


if __name__ == "__main__":
    main()
