"""Read a WAL without locking or changing it, by running the node's own recovery on a copy in memory."""

from collections.abc import Iterator
from pathlib import Path

from runstate_cluster.wal.records import LogEntry, WalError
from runstate_cluster.wal.sectors import SECTOR_BYTES
from runstate_cluster.wal.segments import Segments, segment_name, segment_sizes
from runstate_cluster.wal.store import WalStore

ATTEMPTS = 10


class _CopiedSegments(Segments):
    """Segments in memory that discard the repairs of recovery. The copy ends with the first truncated file."""

    def __init__(self, path: str) -> None:
        self._directory = self._write_handle = self._read_handle = (
            None  # closed, so inherited methods cannot open a segment
        )
        self.sizes = {}
        self.files: dict[int, Path] = {}
        self.truncated: tuple[int, int] | None = None  # segment number and length
        self._data: dict[int, bytes] = {}
        for number, size in segment_sizes(path).items():
            self.files[number] = Path(path, segment_name(number, size))
            data = self.files[number].read_bytes()
            if len(data) < size:
                self.truncated = number, len(data)
                size = len(data) - len(data) % SECTOR_BYTES
                data = data[:size]
            self.sizes[number], self._data[number] = size, data
            if self.truncated:
                break

    def read_all(self, number: int) -> bytes:
        return self._data[number]

    def read(self, number: int, offset: int, count: int) -> bytes:
        return self._data[number][offset : offset + count]

    def write(self, number: int, offset: int, data: bytes) -> None:
        """Leave a torn write in place."""

    def drop_oldest(self, reuse: bool) -> None:
        """Leave a stale segment in place."""


class WalCopy(WalStore):
    """The log up to the first corrupt record. `damage` describes that record, and is None if the WAL is intact."""

    def __init__(self, path: str) -> None:
        self.damage: str | None = None
        self._copied = _CopiedSegments(path)
        super().__init__(path, segments=self._copied)

    @property
    def indexes(self) -> range:
        """The indexes of the readable entries."""
        return range(self._base, self._base + len(self._positions))

    def entries(self, first: int, last: int) -> Iterator[LogEntry]:
        """Yield the readable entries from `first` to `last`, inclusive."""
        index, end = max(first, self.indexes.start), min(last + 1, self.indexes.stop)
        while index < end:
            batch = self.read(index, end - index, 1 << 20)
            index += len(batch)
            yield from batch

    def _load(self) -> None:
        try:
            super()._load()
        except WalError as error:
            self.damage = str(error)
        if self._copied.truncated:
            truncated = self._damaged(*self._copied.truncated, "the file is truncated")
            self.damage = f"{self.damage or ''} {truncated}".lstrip()

    def _damaged(self, number: int, offset: int, what: str) -> WalError:
        return WalError(f"{self._copied.files[number]} is corrupt at offset {offset}: {what}.")


def copy_wal(path: str) -> WalCopy:
    """Copy the WAL of a stopped or running node. Raises WalError or OSError.

    A copy that overlaps a write can look corrupt, so corruption is reported only if the next copy shows the same.
    """
    damage = None
    for _ in range(ATTEMPTS):
        try:
            copy = WalCopy(path)
        except FileNotFoundError:  # log compaction removed a segment
            continue
        if copy.damage in (None, damage):
            return copy
        damage = copy.damage
    raise WalError(f"{path} changed during each of {ATTEMPTS} attempts to copy it. Retry, or stop the node.")
