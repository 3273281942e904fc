"""Read the CPU time of other processes."""

import time
from collections.abc import Iterable
from contextlib import suppress

import psutil


def cpu_seconds(pids: Iterable[int]) -> float:
    """Return the CPU time of these processes and all their descendants, including those that have exited."""
    parents = [psutil.Process(pid) for pid in pids]
    total = 0.0
    for process in {*parents, *(child for parent in parents for child in parent.children(recursive=True))}:
        with suppress(psutil.NoSuchProcess, OSError):  # it has exited
            times = process.cpu_times()
            total += _own_seconds(process.pid) + times.children_user + times.children_system
    return total


def _own_seconds(pid: int) -> float:
    """Read a process's CPU clock. The times in /proc advance in steps of 10 ms, so a short turn could measure 0."""
    return time.clock_gettime(~pid << 3 | 2)  # the ID that Linux's clock_getcpuclockid returns
