"""Read the CPU time of other processes."""

from collections.abc import Iterable
from contextlib import suppress

import psutil


def cpu_seconds(pids: Iterable[int]) -> float:
    """Return the CPU time of these processes and all their descendants, including those that have exited."""
    parents = [psutil.Process(pid) for pid in pids]
    total = 0.0
    for process in {*parents, *(child for parent in parents for child in parent.children(recursive=True))}:
        with suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            total += times.user + times.system + times.children_user + times.children_system
    return total
