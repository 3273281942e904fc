"""The estimate of freed memory that the process still holds."""

from types import SimpleNamespace

from runstate_cluster.memory.allocator import Allocator
from runstate_cluster.memory.limits import Usage

MIB = 1 << 20


def test_free_heap_chunks_count_as_reusable_unless_they_were_trimmed(monkeypatch):
    monkeypatch.setattr("sys.getallocatedblocks", lambda: 400_000)
    allocator = Allocator()

    def reusable_mib(resident, data, free):
        allocator._heap_info = lambda: SimpleNamespace(arena=54 * MIB, hblkhd=0, fordblks=free * MIB)
        return tuple(size // MIB for size in allocator.reusable(Usage(resident * MIB, data * MIB, data * MIB)))

    assert reusable_mib(resident=100, data=170, free=0) == (0, 0)
    assert reusable_mib(resident=93, data=170, free=19) == (12, 19)
    assert reusable_mib(resident=81, data=170, free=19) == (0, 19)
