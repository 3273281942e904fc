"""Return freed memory to the operating system, and estimate what cannot be returned.

After a backlog is drained, the process often stays as large as it was. glibc keeps free chunks below the top of its
heap, and CPython keeps a 1 MiB arena as long as one object in it lives. Both reuse that memory, so a node that counted
it as used would reject new work until its restart.
"""

import ctypes
import sys
from typing import NamedTuple

from runstate_cluster.memory.limits import Usage

# CPython reports how many small objects it holds, but not their size. This is below the average of a record's objects.
BLOCK_BYTES = 64


class Reusable(NamedTuple):
    """The freed bytes that `Usage.resident` and `Usage.data` still include."""

    resident: int = 0
    data: int = 0


class _HeapInfo(ctypes.Structure):
    """glibc's `struct mallinfo2`."""

    _fields_ = tuple(
        (name, ctypes.c_size_t)
        for name in "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost".split()  # noqa: SIM905
    )


class Allocator:
    """This process's allocators. Both methods walk their free lists, so call them rarely."""

    def __init__(self) -> None:
        libc = ctypes.CDLL(None)
        self._trim = getattr(libc, "malloc_trim", None)  # musl has neither function, and keeps little free memory
        self._heap_info = getattr(libc, "mallinfo2", None)
        if self._trim is not None:
            self._trim.argtypes = (ctypes.c_size_t,)
        if self._heap_info is not None:
            self._heap_info.restype = _HeapInfo
        self._peak = (0, 0)  # the most small objects seen, and the mappings outside the C heap at that time
        self._untouched = 0  # a lower bound on the mapped bytes that were never used, such as most of each stack

    def release(self) -> None:
        """Give the C heap's free pages back."""
        if self._trim is not None:
            self._trim(0)

    def reusable(self, usage: Usage) -> Reusable:
        """Estimate the freed memory that remains in `usage`, which was read after `release`."""
        heap = _HeapInfo() if self._heap_info is None else self._heap_info()
        blocks, arenas = sys.getallocatedblocks(), usage.data - heap.arena - heap.hblkhd
        if blocks >= self._peak[0]:
            self._peak = blocks, arenas
        returned = max(0, self._peak[1] - arenas)
        in_arenas = max(0, (self._peak[0] - blocks) * BLOCK_BYTES - returned)
        # Trimming frees only whole pages, which stay mapped. The other free chunks of the C heap are still resident.
        absent = usage.data - usage.resident
        self._untouched = max(self._untouched, absent - heap.fordblks)
        trimmed = max(0, absent - self._untouched)
        return Reusable(in_arenas + heap.fordblks - trimmed, in_arenas + heap.fordblks)
