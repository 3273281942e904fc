"""The files of a journal: segments of one size, each written from its beginning to its end, the oldest removed first.

A segment is full of zeros (or of an older segment's records) and synced before it gets its name, so that a commit never
changes a file's size: that would cost the disk a second write. A segment that is not needed any more becomes the spare
from which the next one is made. All are below one directory, which is locked while it is open.

Invariant: `log-<number>-<size>` has that size from the moment it has that name; so a file that was cut off is seen.
"""

import errno
import fcntl
import os
import re
from pathlib import Path

SEGMENT_BYTES = 4 << 20
_FILL_CHUNK_BYTES = 1 << 20  # of zeros written at a time
_SEGMENT = re.compile(r"log-([1-9][0-9]*)-([1-9][0-9]*)")
SPARE = "spare"
LMDB_FILE = "data.mdb"  # of a journal of format 1


class DirectoryInUseError(Exception):
    """Another process, or this one, has it open."""


def segment_sizes(path: str) -> dict[int, int]:
    """The segments in the directory by their names: number to size in bytes, the oldest first."""
    names = os.listdir(path) if os.path.isdir(path) else []
    return dict(sorted((int(match[1]), int(match[2])) for name in names if (match := _SEGMENT.fullmatch(name))))


def has_legacy_wal(path: str) -> bool:
    """Whether there is a journal of format 1 in the directory."""
    return os.path.exists(os.path.join(path, LMDB_FILE))


class Segments:
    """The directory `path`, made if need be and locked. segment_bytes: the least size of a new segment."""

    def __init__(self, path: str, segment_bytes: int = SEGMENT_BYTES) -> None:
        """Raises InUse, or OSError."""
        self._path = Path(path)
        self._segment_bytes = segment_bytes
        self._path.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._directory: int | None = os.open(self._path, os.O_RDONLY | os.O_DIRECTORY)
        self._write_handle: tuple[int, int] | None = None  # number and file of the segment that is written
        self._read_handle: tuple[int, int] | None = None  # of the one that was read last
        try:
            fcntl.flock(self._directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(self._directory)
            raise DirectoryInUseError(f"{path} is already open") from None
        (self._path / SPARE).unlink(missing_ok=True)  # of an earlier life, perhaps not whole
        self.sizes = segment_sizes(path)

    def close(self) -> None:
        """A second time does nothing."""
        for opened in (self._write_handle, self._read_handle):
            if opened is not None:
                os.close(opened[1])
        self._write_handle = self._read_handle = None
        if self._directory is not None:
            os.close(self._directory)
            self._directory = None

    def _file(self, number: int) -> Path:
        if self._directory is None:
            raise OSError(errno.EBADF, "the journal is closed")
        return self._path / f"log-{number}-{self.sizes[number]}"

    def count_stale(self) -> int:
        """How many stand before a gap: they were being removed, the youngest of them first gone for good."""
        known = list(self.sizes)
        return next((place for place in range(len(known) - 1, 0, -1) if known[place - 1] + 1 != known[place]), 0)

    # ------------------------------------------------------------------ reading

    def read_all(self, number: int) -> bytes:
        """All of a segment."""
        return self._file(number).read_bytes()

    def read(self, number: int, offset: int, count: int) -> bytes:
        """So many bytes of a segment; fewer at its end."""
        if self._read_handle is None or self._read_handle[0] != number:
            opened = os.open(self._file(number), os.O_RDONLY)
            if self._read_handle is not None:
                os.close(self._read_handle[1])
            self._read_handle = (number, opened)
        return os.pread(self._read_handle[1], count, offset)

    # ------------------------------------------------------------------ writing

    def create(self, number: int, needed_bytes: int) -> int:
        """Make the next segment, with room for so many bytes. Returns its size."""
        spare = self._path / SPARE
        size = self._segment_bytes
        if needed_bytes > size:
            size = -(-needed_bytes // _FILL_CHUNK_BYTES) * _FILL_CHUNK_BYTES
        if not spare.exists() or spare.stat().st_size != size:
            self._fill(spare, size)
        self.sizes[number] = size
        os.rename(spare, self._file(number))
        assert self._directory is not None
        os.fsync(self._directory)
        return size

    def _fill(self, file: Path, size: int) -> None:
        """A file of zeros that are on the disk. Never a file in which there was another one's unfinished write."""
        file.unlink(missing_ok=True)
        opened = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            for start in range(0, size, _FILL_CHUNK_BYTES):
                _write(opened, bytes(min(_FILL_CHUNK_BYTES, size - start)), start)
            os.fsync(opened)
        except OSError:
            file.unlink()  # it may be the last room there is
            raise
        finally:
            os.close(opened)

    def write(self, number: int, offset: int, data: bytes) -> None:
        """Durable when it returns."""
        os.fdatasync(self.write_without_sync(number, offset, data))

    def write_without_sync(self, number: int, offset: int, data: bytes) -> int:
        """Write, and leave it to the caller to flush the file that is returned. It is open until another is written."""
        if self._write_handle is None or self._write_handle[0] != number:
            if self._write_handle is not None:
                os.close(self._write_handle[1])
                self._write_handle = None
            self._write_handle = (number, os.open(self._file(number), os.O_WRONLY))
        _write(self._write_handle[1], data, offset)
        return self._write_handle[1]

    # ------------------------------------------------------------------ removing

    def drop_last(self) -> None:
        """Remove the youngest segment, in which nothing is."""
        number = max(self.sizes)
        if self._write_handle is not None and self._write_handle[0] == number:
            os.close(self._write_handle[1])
            self._write_handle = None
        self._file(number).unlink()
        del self.sizes[number]

    def drop_oldest(self, reuse: bool) -> None:
        """Remove the oldest segment. reuse: its room may be given to the next one, in place of zeros."""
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
