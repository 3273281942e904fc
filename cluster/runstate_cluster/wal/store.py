"""The journal on disk: a write-ahead log of records, one for each transaction, synced before `commit` returns.

A record changes the end of the log and says the whole state behind that; records are numbered and stand one after the
other in segments (`runstate_cluster.wal.segments`), in sectors that tell a write that was cut off from damage
(`runstate_cluster.wal.sectors`). So a commit is one write and one sync of one place. Where each entry stands is kept in
memory, 8 bytes an entry.

Invariants: after `commit` returned, everything up to it survives a power loss; before, nothing of it is promised. The
entries first_index ... last_index are there without a gap. Every segment that has one of them, and the last one, are
kept; older ones are removed, a bounded number a commit.

What is read at a start is made durable before it is believed: a process that was killed, or whose sync failed, leaves
a record that the system knows and the disk does not. A sync alone is not enough: after one that failed the system holds
the record to be clean. So the last record is written once more, as it is. It must never repair damage, nor be opened
twice.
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
from runstate_cluster.wal.segments import SEGMENT_BYTES, DirectoryInUseError, Segments, has_legacy_wal, segment_sizes

BEFORE_COMMIT = failpoints.declare("journal.before_commit", "a transaction is about to be written and synced")
AFTER_COMMIT = failpoints.declare("journal.after_commit", "a transaction is durable, nobody has been told")

MAX_SEGMENTS_DROPPED = 4  # removed a commit at most: a few milliseconds, and far more than a commit adds
_SECTOR_BITS = 24  # of a position: segment number above, sector in it below; a record is smaller than 4 GiB


def _advice(error: OSError) -> str:
    """What to do about a file that cannot be used. Only of a disk that fails one would part with."""
    return (
        REPLACE_NODE_ADVICE
        if error.errno == errno.EIO
        else "Nothing says that it is damaged: mend that and start again."
    )


class WalStore:
    """The records of one journal. Used by `runstate_cluster.wal.log`, and by the recovery of a last copy."""

    def __init__(
        self,
        path: str,
        *,
        create: bool = False,
        points: failpoints.Failpoints | None = None,
        segment_bytes: int = SEGMENT_BYTES,
        segments: Segments | None = None,
    ) -> None:
        """Open the journal in the directory `path` and read all of it. segments: used in place of its files.

        Raises JournalError when it cannot be opened, is damaged, or (without `create`) is not there.
        """
        self.path = path
        self._points = points or failpoints.Failpoints()
        if has_legacy_wal(path):
            raise WalError(
                f"the journal in {path} has format 1, this release reads {FORMAT}: start the release that wrote it."
            )
        if not segment_sizes(path) and not create:
            raise WalError(f"there is no journal in {path}.")
        self.identity: WalIdentity | None = None
        self.genesis: bytes | None = None
        self.state = WalState()
        self.mark: InstallMark | None = None
        self._owner = 0
        self._sequence = 0
        # The segment that is written, its size, where the next record goes.
        self._number = self._size = self._offset = 0
        self._next_segment_has_record = False  # while loading: whether the next segment is known to have a record
        self._first_own_segment = 1  # segments before this one are of the journal of another cluster
        self._pending: tuple[Record, int] | None = None  # what `finish` is for, and its size in bytes
        self._base = 1  # index of the first position
        self._positions = array("Q")  # of the record of each entry
        try:
            self._segments = segments or Segments(path, segment_bytes)
        except DirectoryInUseError as error:
            raise WalError(f"the journal in {error}.") from error
        except OSError as error:
            raise WalError(f"the journal in {path} cannot be opened: {error}. {_advice(error)}") from error
        try:
            self._load()
        except OSError as error:
            self.close()
            raise WalError(f"the journal in {path} cannot be read: {error}. {_advice(error)}") from error
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._segments.close()

    # ------------------------------------------------------------------ at the start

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
            raise self._damaged(number, 0, f"it has {len(data)} bytes, by its name {self._segments.sizes[number]}")
        first = wal_sectors.sector_at(data, 0)
        if not self._sequence and first is not None:  # the oldest segment may begin with any record
            self._sequence, self._owner = first.sequence - 1, first.owner
        last_offset = offset = 0
        owner = self._owner if first is None else first.owner
        while (found := wal_sectors.record_at(data, offset, owner, self._sequence + 1)) is not None:
            record = decode_record(found)
            if (record.head is None) != bool(offset):
                raise self._damaged(number, offset, "a segment begins in its middle")
            if record.head is not None:
                self._load_header(record.head, owner, number)
            if not self._is_contiguous(record):
                raise self._damaged(number, offset, "its entries do not follow those before it")
            self._apply_record(record, number, offset)
            self._sequence += 1
            last_offset, offset = offset, offset + wal_sectors.size_of(len(found))
        try:
            cut_off = wal_sectors.torn_write_bytes(data, offset, self._owner, self._sequence + 1)
        except CorruptionError as error:
            raise self._damaged(number, offset, str(error)) from error
        if not last:
            if cut_off or not offset:
                raise self._damaged(number, offset, "a record is missing there, and there are later ones")
            self._next_segment_has_record = wal_sectors.has_end_marker(data, self._owner, self._sequence + 1)
            return
        if wal_sectors.has_end_marker(data, self._owner, self._sequence + 1):
            raise self._damaged(number, offset, "the segment that followed it is gone")
        if self._next_segment_has_record and not offset:
            raise self._damaged(number, offset, "a record is missing there, and it was written")
        self._number, self._size, self._offset = number, len(data), offset
        # Whatever was read is on the disk from here on, and nothing of the write that was cut off is.
        self._segments.write(number, last_offset, data[last_offset:offset] + bytes(cut_off))

    def _load_header(self, head: SegmentHeader, owner: int, number: int) -> None:
        """Begin to read a segment: it must be the one that follows those before it."""
        identity = head.identity
        if identity.format != FORMAT:
            raise WalError(
                f"the journal has format {identity.format}, this release reads {FORMAT}: start the release that wrote "
                "it."
            )
        if head.number != number:
            raise self._damaged(number, 0, f"it was segment {head.number}")
        if identity.owner != owner or (self.identity is not None and self.identity.owner != head.follows):
            raise self._damaged(number, 0, "it was written by another journal: two were mixed into one directory")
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
            raise WalError(f"the journal in {self.path} has lost its identity or state. {REPLACE_NODE_ADVICE}")

    # ------------------------------------------------------------------ reading

    def scan(self) -> Iterator[LogEntry]:
        """Every entry of the log in order, each checked; raises JournalError at the first that is not right."""
        index, term = self.state.first_index, 0
        while index <= self.state.last_index:
            for entry in self.read(index, 64, 1 << 20):
                if not term <= entry[2] <= self.state.term:
                    raise WalError(
                        f"log entry {index} has term {entry[2]}, after {term} and with a current term of "
                        f"{self.state.term}: terms never go down. {REPLACE_NODE_ADVICE}"
                    )
                index, term = index + 1, entry[2]
                yield entry
        if self.state.last_index and term != self.state.last_term:
            raise WalError(f"the last entry has term {term}, not {self.state.last_term}. {REPLACE_NODE_ADVICE}")

    def read(self, index: int, count: int, max_bytes: int) -> list[LogEntry]:
        """`count` entries from index on, as far as there are; fewer when one more command would exceed `max_bytes`."""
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
            raise WalError(f"the journal in {self.path} cannot be read: {error}. {_advice(error)}") from error
        record = None if first is None else wal_sectors.record_at(data, 0, first.owner, first.sequence)
        if record is None:
            raise self._damaged(number, offset, "the checksum of a sector does not match")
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
        """Write one record and sync it: the new state and mark, with `entries` as the end of the log.

        entries: state.last_index is the last of them; what there is from the first of them on is replaced.
        Without any, what there is above state.last_index is removed. identity: of a new journal, or of one that becomes
        another cluster's. Raises OSError when it failed; then nothing of it is there, or (a crash after the sync) all.
        """
        self._points.reach(BEFORE_COMMIT)
        record, data = self._record(state, entries, mark)
        before = self._number, self._size - SECTOR_BYTES, wal_sectors.end_marker(self._owner, self._sequence + 1)
        ends = self._offset + wal_sectors.size_of(len(data)) > before[1]
        if identity is not None or not self._offset or ends:
            ends = 0 < self._offset <= before[1]  # a journal of an earlier release may have a record up to its size
            record = self._begin_segment(record, mark, identity or self.identity, genesis or self.genesis)
            data = encode_record(record)
        sectors = wal_sectors.encode(self._owner, self._sequence + 1, data)
        self._segments.write(self._number, self._offset, sectors)
        if ends:
            self._segments.write(*before)
        self._on_committed(record, len(sectors))

    def begin(self, state: WalState, entries: Sequence[LogEntry], mark: InstallMark | None) -> int | None:
        """As `commit`, but the caller flushes the file that is returned, and then calls `finish`.

        Returns None and does nothing when the record does not fit into the segment: that takes more than one flush.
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
        """What was begun is flushed."""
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
        """Make the next segment. Returns the record as its first one."""
        assert identity is not None, "a journal begins with its identity"
        if self._number and not self._offset:  # made before a crash, never used, and perhaps too small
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
        """Whether the log has no gap behind this record."""
        state, entries = record.state, record.entries
        if not entries:
            return True
        start, end = entries[0][1], self._base + len(self._positions)
        return start <= end or start == state.first_index or not self._positions

    def _apply_record(self, record: Record, number: int, offset: int) -> None:
        """The state behind a record that is on disk."""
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
        """Remove segments below the one that has the first entry of the log."""
        needed = self._positions[0] >> _SECTOR_BITS if self._positions else self._number
        for _ in range(MAX_SEGMENTS_DROPPED):
            oldest = next(iter(self._segments.sizes))
            if oldest >= needed:
                return
            self._segments.drop_oldest(reuse=oldest >= self._first_own_segment)

    def _damaged(self, number: int, offset: int, what: str) -> WalError:
        return WalError(
            f"the journal in {self.path} is damaged, in segment {number} at {offset}: {what}. {REPLACE_NODE_ADVICE}"
        )
