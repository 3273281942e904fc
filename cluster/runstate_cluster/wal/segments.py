"""WAL segment files: preallocated, written sequentially and removed oldest first.

A segment is filled with zeros (or recycled from an old segment) and synced before it gets its name. A commit therefore
never changes a file's size, which would cost a second disk write. One obsolete segment is kept as the spare from which
the next is made. The directory is locked while it is open.

Invariant: `log-<number>-<size>` has that size from the moment it has that name, so truncation is detectable.
"""

import errno
import fcntl
import os
import re
from pathlib import Path

from runstate_cluster.runtime.filesystem import sync_data, sync_file

SEGMENT_BYTES = 4 << 20
_FILL_CHUNK_BYTES = 1 << 20
_SEGMENT = re.compile(r"log-([1-9][0-9]*)-([1-9][0-9]*)")
SPARE = "spare"


class DirectoryInUseError(Exception):
    """The WAL directory is already open, in this process or another."""


def segment_name(number: int, size_bytes: int) -> str:
    """Return the file name of a segment. `segment_sizes` parses these names."""
    return f"log-{number}-{size_bytes}"


def segment_sizes(path: str) -> dict[int, int]:
    """Map each segment's number to the size in its file name, oldest first."""
    names = os.listdir(path) if os.path.isdir(path) else []
    return dict(sorted((int(match[1]), int(match[2])) for name in names if (match := _SEGMENT.fullmatch(name))))


class Segments:
    """The segment files in the directory `path`. `segment_bytes` is the minimum size of a new segment."""

    def __init__(self, path: str, segment_bytes: int = SEGMENT_BYTES) -> None:
        """Create the directory if necessary and lock it. Raises DirectoryInUseError or OSError."""
        self._path = Path(path)
        self._segment_bytes = segment_bytes
        self._path.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._directory: int | None = os.open(self._path, os.O_RDONLY | os.O_DIRECTORY)
        self._write_handle: tuple[int, int] | None = None  # (number, descriptor) of the segment being written
        self._read_handle: tuple[int, int] | None = None  # the same for the segment read last
        try:
            fcntl.flock(self._directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(self._directory)
            raise DirectoryInUseError(f"{path} is already open") from None
        (self._path / SPARE).unlink(missing_ok=True)  # a crash may have left it incomplete
        self.sizes = segment_sizes(path)

    def close(self) -> None:
        """Close the files and unlock the directory. Idempotent."""
        for opened in (self._write_handle, self._read_handle):
            if opened is not None:
                os.close(opened[1])
        self._write_handle = self._read_handle = None
        if self._directory is not None:
            os.close(self._directory)
            self._directory = None

    def _file(self, number: int) -> Path:
        if self._directory is None:
            raise OSError(errno.EBADF, "the WAL is closed")
        return self._path / segment_name(number, self.sizes[number])

    def count_stale(self) -> int:
        """Count the segments before the last gap in the numbering. A crash interrupted their removal."""
        known = list(self.sizes)
        return next((place for place in range(len(known) - 1, 0, -1) if known[place - 1] + 1 != known[place]), 0)

    # ------------------------------------------------------------------ reading

    def read_all(self, number: int) -> bytes:
        return self._file(number).read_bytes()

    def read(self, number: int, offset: int, count: int) -> bytes:
        """Read `count` bytes of a segment, or fewer at its end."""
        if self._read_handle is None or self._read_handle[0] != number:
            opened = os.open(self._file(number), os.O_RDONLY)
            if self._read_handle is not None:
                os.close(self._read_handle[1])
            self._read_handle = (number, opened)
        return os.pread(self._read_handle[1], count, offset)

    # ------------------------------------------------------------------ writing

    def create(self, number: int, needed_bytes: int) -> int:
        """Create the next segment with at least `needed_bytes`, and return its size."""
        spare = self._path / SPARE
        size = self._segment_bytes
        if needed_bytes > size:
            size = -(-needed_bytes // _FILL_CHUNK_BYTES) * _FILL_CHUNK_BYTES
        if not spare.exists() or spare.stat().st_size != size:
            self._fill(spare, size)
        self.sizes[number] = size
        os.rename(spare, self._file(number))
        assert self._directory is not None
        sync_file(self._directory)
        return size

    def _fill(self, file: Path, size: int) -> None:
        """Create a synced file of zeros. It is always a new file, so it cannot contain an earlier torn write."""
        file.unlink(missing_ok=True)
        opened = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            for start in range(0, size, _FILL_CHUNK_BYTES):
                _write(opened, bytes(min(_FILL_CHUNK_BYTES, size - start)), start)
            sync_file(opened)
        except OSError:
            file.unlink()  # the disk may be full
            raise
        finally:
            os.close(opened)

    def write(self, number: int, offset: int, data: bytes) -> None:
        """Write and fsync."""
        sync_data(self.write_without_sync(number, offset, data))

    def write_without_sync(self, number: int, offset: int, data: bytes) -> int:
        """Write, and return the descriptor for the caller to fsync. It stays open until another segment is written."""
        if self._write_handle is None or self._write_handle[0] != number:
            if self._write_handle is not None:
                os.close(self._write_handle[1])
                self._write_handle = None
            self._write_handle = (number, os.open(self._file(number), os.O_WRONLY))
        _write(self._write_handle[1], data, offset)
        return self._write_handle[1]

    # ------------------------------------------------------------------ removing

    def drop_last(self) -> None:
        """Remove the newest segment, which must be empty."""
        number = max(self.sizes)
        if self._write_handle is not None and self._write_handle[0] == number:
            os.close(self._write_handle[1])
            self._write_handle = None
        self._file(number).unlink()
        del self.sizes[number]

    def drop_oldest(self, reuse: bool) -> None:
        """Remove the oldest segment. With `reuse`, it may become the spare instead."""
        number = min(self.sizes)
        file, spare = self._file(number), self._path / SPARE
        if self._read_handle is not None and self._read_handle[0] == number:
            os.close(self._read_handle[1])
            self._read_handle = None
        if reuse and not spare.exists() and self.sizes[number] == self._segment_bytes:
            os.rename(file, spare)
        else:
            file.unlink()
        del self.sizes[number]


def _write(opened: int, data: bytes, offset: int) -> None:
    view = memoryview(data)
    while view:
        count = os.pwrite(opened, view, offset)
        view, offset = view[count:], offset + count
