"""The on-disk WAL: one record per transaction, synced before `commit` returns.

A record changes the end of the log and carries the complete Raft state. Records are numbered and stored consecutively
in segment files (`segments`), in checksummed sectors that distinguish a torn write from corruption (`sectors`). A
commit is one contiguous write and one fsync. The position of each entry is kept in memory, at 8 bytes per entry.

Invariants:
- Once `commit` returns, the record and all earlier ones survive a power loss.
- The entries from `first_index` to `last_index` are present without gaps.
- The last segment and every segment with a retained entry are kept. Each commit removes a bounded number of others.
- Corruption is never repaired, and a WAL is never open twice.

At startup the last record is rewritten and synced before it is trusted. A process that was killed, or whose fsync
failed, may have left it only in the page cache. Another fsync alone would not help, because the kernel marks pages
clean after a failed fsync.
"""

import errno
from array import array
from collections.abc import Iterator, Sequence

from runstate_cluster.runtime import failpoints
from runstate_cluster.runtime.interfaces import InstallMark
from runstate_cluster.wal import sectors as wal_sectors
from runstate_cluster.wal.records import (
    FORMAT,
    REPLACE_NODE_ADVICE,
    LogEntry,
    Record,
    SegmentHeader,
    WalError,
    WalIdentity,
    WalState,
    decode_record,
    encode_record,
)
from runstate_cluster.wal.sectors import SECTOR_BYTES, CorruptionError
from runstate_cluster.wal.segments import SEGMENT_BYTES, DirectoryInUseError, Segments, segment_sizes

BEFORE_COMMIT = failpoints.declare("journal.before_commit", "a transaction is about to be written and synced")
AFTER_COMMIT = failpoints.declare("journal.after_commit", "a transaction is durable but not yet acknowledged")

MAX_SEGMENTS_DROPPED = 4  # per commit: takes a few milliseconds, and is far more than a commit adds
_SECTOR_BITS = 24  # a position is (segment number << 24) | sector; a record is smaller than 4 GiB


def _advice(error: OSError) -> str:
    """Return the remedy for an I/O error. Only a failing disk (EIO) justifies replacing the node."""
    return (
        REPLACE_NODE_ADVICE
        if error.errno == errno.EIO
        else "There is no sign of corruption: fix the cause and restart the node."
    )


class WalStore:
    """The records of one WAL. Used by `Wal`, and directly by recovery and restore."""

    def __init__(
        self,
        path: str,
        *,
        create: bool = False,
        points: failpoints.Failpoints | None = None,
        segment_bytes: int = SEGMENT_BYTES,
        segments: Segments | None = None,
    ) -> None:
        """Open the WAL in the directory `path` and read all of it. If given, `segments` replaces the files there.

        Raises WalError if it cannot be opened, is corrupt, or is missing and `create` is false.
        """
        self.path = path
        self._points = points or failpoints.Failpoints()
        if not segment_sizes(path) and not create:
            raise WalError(f"there is no WAL in {path}.")
        self.identity: WalIdentity | None = None
        self.genesis: bytes | None = None
        self.state = WalState()
        self.mark: InstallMark | None = None
        self._owner = 0
        self._sequence = 0
        # The current segment's number and size, and the offset of the next record.
        self._number = self._size = self._offset = 0
        self._next_segment_has_record = False  # used while loading
        self._first_own_segment = 1  # earlier segments have the previous cluster ID
        self._pending: tuple[Record, int] | None = None  # record awaiting `finish`, and its size in bytes
        self._base = 1  # log index of _positions[0]
        self._positions = array("Q")  # for each entry, the position of its record
        try:
            self._segments = segments or Segments(path, segment_bytes)
        except DirectoryInUseError as error:
            raise WalError(f"the WAL in {error}.") from error
        except OSError as error:
            raise WalError(f"failed to open the WAL in {path}: {error}. {_advice(error)}") from error
        try:
            self._load()
        except OSError as error:
            self.close()
            raise WalError(f"failed to read the WAL in {path}: {error}. {_advice(error)}") from error
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._segments.close()

    # ------------------------------------------------------------------ startup

    def _load(self) -> None:
        stale = self._segments.count_stale()
        numbers = list(self._segments.sizes)
        for number in numbers[stale:]:
            self._load_segment(number, last=number == numbers[-1])
        self._check_complete()
        for _ in range(stale):
            self._segments.drop_oldest(reuse=False)

    def _load_segment(self, number: int, last: bool) -> None:
        data = self._segments.read_all(number)
        if len(data) != self._segments.sizes[number]:
            raise self._damaged(number, 0, f"the file has {len(data)} bytes, expected {self._segments.sizes[number]}")
        first = wal_sectors.sector_at(data, 0)
        if not self._sequence and first is not None:  # the oldest segment may begin with any record
            self._sequence, self._owner = first.sequence - 1, first.owner
        last_offset = offset = 0
        owner = self._owner if first is None else first.owner
        while (found := wal_sectors.record_at(data, offset, owner, self._sequence + 1)) is not None:
            record = decode_record(found)
            if (record.head is None) != bool(offset):
                raise self._damaged(number, offset, "the segment header is missing or misplaced")
            if record.head is not None:
                self._load_header(record.head, owner, number)
            if not self._is_contiguous(record):
                raise self._damaged(number, offset, "the record's entries do not follow the previous ones")
            self._apply_record(record, number, offset)
            self._sequence += 1
            last_offset, offset = offset, offset + wal_sectors.size_of(len(found))
        try:
            cut_off = wal_sectors.torn_write_bytes(data, offset, self._owner, self._sequence + 1)
        except CorruptionError as error:
            raise self._damaged(number, offset, str(error)) from error
        if not last:
            if cut_off or not offset:
                raise self._damaged(number, offset, "a record is missing, but later records exist")
            self._next_segment_has_record = wal_sectors.has_end_marker(data, self._owner, self._sequence + 1)
            return
        if wal_sectors.has_end_marker(data, self._owner, self._sequence + 1):
            raise self._damaged(number, offset, "the next segment is missing")
        if self._next_segment_has_record and not offset:
            raise self._damaged(number, offset, "a synced record is missing")
        self._number, self._size, self._offset = number, len(data), offset
        # Make the last record durable and erase any torn write after it.
        self._segments.write(number, last_offset, data[last_offset:offset] + bytes(cut_off))

    def _load_header(self, head: SegmentHeader, owner: int, number: int) -> None:
        """Check that a segment continues the previous ones, and adopt its header."""
        identity = head.identity
        if identity.format != FORMAT:
            raise WalError(
                f"the WAL has format {identity.format}, but this release reads {FORMAT}: start the release that wrote "
                "it."
            )
        if head.number != number:
            raise self._damaged(number, 0, f"the header belongs to segment {head.number}")
        if identity.owner != owner or (self.identity is not None and self.identity.owner != head.follows):
            raise self._damaged(number, 0, "the segment belongs to another WAL; the directory mixes files from two")
        if head.follows != owner:
            self._first_own_segment = number
        self.identity, self.genesis, self._owner = identity, head.genesis, owner

    def _check_complete(self) -> None:
        state = self.state
        held = (self._base, self._base + len(self._positions) - 1)
        if self.identity is not None and state.last_index and held != (state.first_index, state.last_index):
            raise WalError(
                f"the log in {self.path} has entries {held[0]} to {held[1]}, but {state.first_index} to "
                f"{state.last_index} were written. {REPLACE_NODE_ADVICE}"
            )
        if self.identity is None and self._segments.sizes and list(self._segments.sizes) != [1]:
            raise WalError(f"the WAL in {self.path} has lost its identity or state. {REPLACE_NODE_ADVICE}")

    # ------------------------------------------------------------------ reading

    def scan(self) -> Iterator[LogEntry]:
        """Yield every entry in order, checking its term. Raises WalError at the first invalid entry."""
        index, term = self.state.first_index, 0
        while index <= self.state.last_index:
            for entry in self.read(index, 64, 1 << 20):
                if not term <= entry[2] <= self.state.term:
                    raise WalError(
                        f"log entry {index} has term {entry[2]}, after term {term} and with current term "
                        f"{self.state.term}: the terms are out of order. {REPLACE_NODE_ADVICE}"
                    )
                index, term = index + 1, entry[2]
                yield entry
        if self.state.last_index and term != self.state.last_term:
            raise WalError(f"the last entry has term {term}, not {self.state.last_term}. {REPLACE_NODE_ADVICE}")

    def read(self, index: int, count: int, max_bytes: int) -> list[LogEntry]:
        """Return up to `count` entries from `index`, stopping before the commands exceed `max_bytes` (at least one)."""
        found: list[LogEntry] = []
        position, entries = -1, list[LogEntry]()
        for following in range(index, min(index + count, self.state.last_index + 1)):
            if self._positions[following - self._base] != position:
                position = self._positions[following - self._base]
                entries = self._entries_at(position)
            entry = entries[following - entries[0][1]]
            assert entry[1] == following, (entry[1], following)
            max_bytes -= len(entry[0])
            if found and max_bytes < 0:
                break
            found.append(entry)
        return found

    def _entries_at(self, position: int) -> list[LogEntry]:
        number, offset = position >> _SECTOR_BITS, (position & (1 << _SECTOR_BITS) - 1) * SECTOR_BYTES
        try:
            data = self._segments.read(number, offset, SECTOR_BYTES)
            first = wal_sectors.sector_at(data, 0)
            if first is not None and (size := wal_sectors.size_at(data, 0)) > SECTOR_BYTES:
                data = self._segments.read(number, offset, size)
        except OSError as error:
            raise WalError(f"failed to read the WAL in {self.path}: {error}. {_advice(error)}") from error
        record = None if first is None else wal_sectors.record_at(data, 0, first.owner, first.sequence)
        if record is None:
            raise self._damaged(number, offset, "sector checksum mismatch")
        return list(decode_record(record).entries)

    # ------------------------------------------------------------------ writing

    def commit(
        self,
        state: WalState,
        entries: Sequence[LogEntry],
        mark: InstallMark | None = None,
        *,
        identity: WalIdentity | None = None,
        genesis: bytes | None = None,
    ) -> None:
        """Write one record and sync it.

        Args:
            state: The new Raft state. Entries after `state.last_index` are removed.
            entries: Replace the log from the first of them onward. They must end at `state.last_index`.
            mark: The marker of the snapshot installation in progress, if any.
            identity: The owner, when the WAL is created or gets a new cluster ID.
            genesis: The cluster's encoded entry 1, when the WAL is created.

        Raises:
            OSError: The write failed. The record is then either absent or complete.
        """
        self._points.reach(BEFORE_COMMIT)
        record, data = self._record(state, entries, mark)
        before = self._number, self._size - SECTOR_BYTES, wal_sectors.end_marker(self._owner, self._sequence + 1)
        ends = self._offset + wal_sectors.size_of(len(data)) > before[1]
        if identity is not None or not self._offset or ends:
            ends = 0 < self._offset <= before[1]  # earlier releases left no space for the end marker
            record = self._begin_segment(record, mark, identity or self.identity, genesis or self.genesis)
            data = encode_record(record)
        sectors = wal_sectors.encode(self._owner, self._sequence + 1, data)
        self._segments.write(self._number, self._offset, sectors)
        if ends:
            self._segments.write(*before)
        self._on_committed(record, len(sectors))

    def begin(self, state: WalState, entries: Sequence[LogEntry], mark: InstallMark | None) -> int | None:
        """Like `commit`, but return a file descriptor for the caller to fsync before calling `finish`.

        Returns None and does nothing if the record needs a new segment, because that takes more than one fsync.
        """
        record, data = self._record(state, entries, mark)
        size = wal_sectors.size_of(len(data))
        if not self._offset or self._offset + size > self._size - SECTOR_BYTES:
            return None
        self._points.reach(BEFORE_COMMIT)
        sectors = wal_sectors.encode(self._owner, self._sequence + 1, data)
        file = self._segments.write_without_sync(self._number, self._offset, sectors)
        self._pending = record, size
        return file

    def finish(self) -> None:
        """Complete the commit started by `begin`, after its fsync."""
        assert self._pending is not None
        begun, self._pending = self._pending, None
        self._on_committed(*begun)

    def _record(self, state: WalState, entries: Sequence[LogEntry], mark: InstallMark | None) -> tuple[Record, bytes]:
        record = Record(state, entries, mark != self.mark, mark if mark != self.mark else None)
        assert self._is_contiguous(record), "the log would have a gap"
        return record, encode_record(record)

    def _on_committed(self, record: Record, size_bytes: int) -> None:
        self._apply_record(record, self._number, self._offset)
        self._sequence += 1
        self._offset += size_bytes
        self._drop_unneeded()
        self._points.reach(AFTER_COMMIT)

    def _begin_segment(
        self, record: Record, mark: InstallMark | None, identity: WalIdentity | None, genesis: bytes | None
    ) -> Record:
        """Create the next segment, and return `record` with that segment's header."""
        assert identity is not None, "the first record of a WAL must have an identity"
        if self._number and not self._offset:  # created before a crash, unused and possibly too small
            self._segments.drop_last()
            self._number -= 1
        number = self._number + 1
        follows = identity.owner if self.identity is None else self._owner
        record = Record(record.state, record.entries, True, mark, SegmentHeader(number, follows, identity, genesis))
        size = self._segments.create(number, wal_sectors.size_of(len(encode_record(record))) + SECTOR_BYTES)
        if follows != identity.owner:
            self._first_own_segment = number
        self.identity, self.genesis, self._owner = identity, genesis, identity.owner
        self._number, self._size, self._offset = number, size, 0
        return record

    def _is_contiguous(self, record: Record) -> bool:
        """Return whether applying this record leaves no gap in the log."""
        state, entries = record.state, record.entries
        if not entries:
            return True
        start, end = entries[0][1], self._base + len(self._positions)
        return start <= end or start == state.first_index or not self._positions

    def _apply_record(self, record: Record, number: int, offset: int) -> None:
        """Update the in-memory state and positions from a record that is on disk."""
        state, entries = record.state, record.entries
        start = entries[0][1] if entries else state.last_index + 1
        if start < self._base or start == state.first_index or not self._positions:
            del self._positions[:]
            self._base = start
        else:
            del self._positions[start - self._base :]
        self._positions.extend([number << _SECTOR_BITS | offset // SECTOR_BYTES] * len(entries))
        gone = min(max(state.first_index - self._base, 0), len(self._positions))
        if gone:
            del self._positions[:gone]
            self._base += gone
        self.state = state
        if record.marked:
            self.mark = record.mark

    def _drop_unneeded(self) -> None:
        """Remove segments older than the one that holds the first retained entry."""
        needed = self._positions[0] >> _SECTOR_BITS if self._positions else self._number
        for _ in range(MAX_SEGMENTS_DROPPED):
            oldest = next(iter(self._segments.sizes))
            if oldest >= needed:
                return
            self._segments.drop_oldest(reuse=oldest >= self._first_own_segment)

    def _damaged(self, number: int, offset: int, what: str) -> WalError:
        return WalError(
            f"the WAL in {self.path} is corrupt in segment {number} at offset {offset}: {what}. {REPLACE_NODE_ADVICE}"
        )
