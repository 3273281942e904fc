"""WAL segment files: preallocation, recycling and locking."""

import os
import resource
import signal
from pathlib import Path

import pytest

from runstate_cluster.wal.segments import SPARE, DirectoryInUseError, Segments, segment_sizes

SIZE = 64 << 10


@pytest.fixture
def path(tmp_path: Path) -> str:
    return str(tmp_path / "journal")


def test_segment_is_preallocated_with_zeros(path: str) -> None:
    segments = Segments(path, SIZE)
    assert segments.create(1, 10) == SIZE
    assert segments.read_all(1) == bytes(SIZE)
    assert os.stat(Path(path, f"log-1-{SIZE}")).st_blocks * 512 >= SIZE
    assert segments.create(2, SIZE + 1) == 1 << 20
    assert segments.sizes == segment_sizes(path) == {1: SIZE, 2: 1 << 20}
    segments.close()


def test_dropped_segment_is_recycled(path: str) -> None:
    segments = Segments(path, SIZE)
    segments.create(1, 10)
    segments.write(1, 512, b"old")
    segments.create(2, 10)
    assert segments.read(1, 512, 3) == b"old"
    segments.drop_oldest(reuse=True)
    assert (Path(path, SPARE)).exists()
    segments.create(3, 10)
    assert segments.read(3, 512, 3) == b"old"
    segments.drop_oldest(reuse=False)
    assert sorted(os.listdir(path)) == [f"log-3-{SIZE}"]
    segments.close()


def test_last_segment_can_be_recreated(path: str) -> None:
    segments = Segments(path, SIZE)
    segments.create(1, 10)
    segments.write(1, 0, b"")
    segments.drop_last()
    segments.create(1, SIZE + 1)
    segments.write(1, 0, b"new")
    assert segments.read(1, 0, 3) == b"new"
    segments.close()


def test_directory_lock_is_exclusive(path: str) -> None:
    segments = Segments(path, SIZE)
    with pytest.raises(DirectoryInUseError):
        Segments(path, SIZE)
    segments.close()
    segments.close()
    Segments(path, SIZE).close()
    with pytest.raises(OSError, match="closed"):
        segments.create(1, 10)


def test_failed_allocation_leaves_no_partial_file(path: str) -> None:
    segments = Segments(path, SIZE)
    segments.create(1, 10)
    before, handler = resource.getrlimit(resource.RLIMIT_FSIZE), signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (SIZE // 2, before[1]))
    try:
        with pytest.raises(OSError, match="File too large"):
            segments.create(2, 10)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
        signal.signal(signal.SIGXFSZ, handler)
    assert os.listdir(path) == [f"log-1-{SIZE}"]
    assert segments.sizes == {1: SIZE}
    segments.close()
