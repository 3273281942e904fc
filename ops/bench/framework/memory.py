"""Read the memory of other processes."""

import psutil


def memory_bytes(pid: int) -> int:
    """Return a process's anonymous resident memory."""
    memory = psutil.Process(pid).memory_info()
    return int(memory.rss - memory.shared)
