"""Decide which records of a snapshot file are loose and which are in segments. This runs in the snapshot thread.

Invariant: after every transaction, each record is in exactly one place, either loose under its name or in one slot that
is not marked as removed. Moving a record changes neither its bytes nor the snapshot's digest.
"""

import zlib
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from msgspec.structs import replace

from runstate_cluster.runtime import failpoints
from runstate_cluster.runtime.interfaces import SnapshotFile, SnapshotReader, SnapshotTransaction
from runstate_cluster.storage.segments.format import (
    BODY,
    BUILD,
    COLUMNS,
    HEAD,
    SLOTS,
    Head,
    encode_body,
    encode_head,
    key_of,
    live_records,
    read_body,
    read_record,
)
from runstate_cluster.storage.snapshot_format import SnapshotError, data_of, hash_of
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.columns import encode_columns
from runstate_statemachine.store.locators import Moves
from runstate_statemachine.store.snapshot import RECORD_ERRORS, ContentDigest, decode_record, record_hash
from runstate_statemachine.store.tables import TABLES, Table

SEGMENT = failpoints.declare("image.segment", "a segment is about to be written to a snapshot transaction")

SEGMENT_BYTES = 256 << 10  # a segment is full at this size, or at SLOTS records
# A new segment needs this many records for each existing one, up to SLOTS. Small clusters, including those of the
# tests, therefore use segments too, and a trickle of work leaves at most SLOTS / RECORDS_PER_SEGMENT small ones.
RECORDS_PER_SEGMENT = 4


class _Candidate(NamedTuple):
    """A finished record that waits for a segment."""

    stored: bytes
    record: Record


@dataclass
class _Batch:
    """The candidates of one table by name. Those in `unwritten` are not yet in the file; the others are loose."""

    table: Table[Any]
    settled: Callable[[Any], bool]
    candidates: dict[bytes, _Candidate] = field(default_factory=dict)
    unwritten: set[bytes] = field(default_factory=set)
    size: int = 0


class Layout:
    """The segments of one file, and the work that is left to do on them. It is unusable after a failed transaction.

    Attributes:
        moves: The records that the latest transaction moved into or out of segments.
        records: Number of records in segments.
    """

    def __init__(self, file: SnapshotFile, heads: Iterable[Head], points: failpoints.Failpoints) -> None:
        self._file = file
        self._points = points
        self._heads = {head.number: head for head in heads}
        self.records = sum(head.slots - len(head.removed) for head in self._heads.values())
        self._last_number = max(self._heads, default=0)
        self._batches: dict[str, _Batch] = {}
        self._to_rewrite = {number for number, head in self._heads.items() if _needs_rewrite(head)}
        self._to_scan: dict[str, bytes] = {}  # table to the last name scanned for loose finished records
        self._removed: dict[int, list[tuple[int, bytes, int]]] = defaultdict(list)  # slot, hash and size, by segment
        self.moves: Moves = {}
        self._transaction: SnapshotTransaction
        self._before: SnapshotReader  # the file as it was when the transaction began

    def use_level(self, feature_level: int) -> None:
        """Admit the tables whose segments every build of this feature level can load, and look for their records."""
        for name, table in TABLES.items():
            if table.settled and table.segments_since <= feature_level and name not in self._batches:
                self._batches[name] = _Batch(table, table.settled)
                self._scan_again(name)

    @property
    def has_backlog(self) -> bool:
        """Whether `reorganize` has work to do."""
        return bool(self._to_scan or self._to_rewrite)

    @contextmanager
    def transaction(self) -> Iterator[SnapshotTransaction]:
        """Open the transaction in which the other methods work. Call `flush` before it ends."""
        self.moves = {}
        with self._file.transaction() as self._transaction, closing(self._file.reader()) as self._before:
            yield self._transaction

    # ------------------------------------------------------------------ changing records

    def expect_changes(self, places: Container[tuple[str, Any]]) -> None:
        """Announce the (table, key) of all records that this transaction will change or delete.

        Their old versions stop being candidates. Any `put` can fill a segment, which must not take them in.
        """
        for table, batch in self._batches.items():
            for name, candidate in list(batch.candidates.items()):
                if (table, batch.table.key(candidate.record)) in places:
                    del batch.candidates[name]
                    batch.size -= len(candidate.stored)

    def put(self, table: str, name: bytes, stored: bytes, record: Record, *, gather: bool) -> bytes | None:
        """Store a record, and return the loose value that it replaces. `gather` admits a finished one to segments."""
        if (batch := self._batches.get(table)) is not None and batch.settled(record):
            if gather:
                old = self._transaction.pop(name)
                self._gather(batch, name, stored, record, written=False)
                return old
            self._scan_again(table)
        return self._transaction.replace(name, stored)

    def remove_from_segment(self, name: bytes, locator: int) -> bytes:
        """Mark the record at a locator as removed, and return its hash."""
        number, slot = divmod(locator, SLOTS)
        found, stored = read_record(self._before, locator)
        if found != name or slot in self._heads[number].removed:
            raise SnapshotError(f"slot {slot} of segment {number} does not hold the record that was changed")
        self._removed[number].append((slot, hash_of(stored), len(stored)))
        self.records -= 1
        return hash_of(stored)

    def receive(self, name: bytes, stored: bytes) -> None:
        """Store a record of another snapshot. An invalid one stays loose, where the loader will reject it."""
        table = name.partition(b"\x00")[0].decode(errors="replace")
        record = _verified(TABLES[table], name, stored) if table in self._batches else None
        if record is None:
            self._transaction.replace(name, stored)
        else:
            self.put(table, name, stored, record, gather=True)

    def flush(self) -> None:
        """Write the changed heads, and the candidates that are still in no segment."""
        while self._removed:
            self._update_head(*self._removed.popitem())
        for batch in self._batches.values():
            if len(batch.candidates) >= RECORDS_PER_SEGMENT * (len(self._heads) + 1):
                self._write_segment(batch)
            for name in sorted(batch.unwritten):
                self._transaction.replace(name, batch.candidates[name].stored)
            batch.unwritten.clear()

    def _update_head(self, number: int, removed: list[tuple[int, bytes, int]]) -> None:
        head = self._heads[number]
        if len(head.removed) + len(removed) == head.slots:
            self._delete_segment(number)
            return
        content = ContentDigest(head.content)
        for _, hashed, _ in removed:
            content.remove(hashed)
        self._write_head(
            replace(
                head,
                removed=head.removed + bytes(slot for slot, _, _ in removed),
                live_bytes=head.live_bytes - sum(size for _, _, size in removed),
                content=content.digest,
            )
        )

    # ------------------------------------------------------------------ background work

    def reorganize(self, max_bytes: int) -> None:
        """Process about `max_bytes` of the backlog: rewrite sparse or outdated segments, then gather loose records."""
        while max_bytes > 0 and self._to_rewrite:
            max_bytes -= self._dissolve(self._heads[min(self._to_rewrite)])
        while max_bytes > 0 and self._to_scan:
            max_bytes -= self._scan(min(self._to_scan), max_bytes)

    def _dissolve(self, head: Head) -> int:
        """Delete a segment and store its records again. Returns their size."""
        table = TABLES[head.table]
        for name, stored in live_records(head, read_body(self._before, head)):
            record = decode_record(table, data_of(stored))
            self.moves[table.name, table.key(record)] = record  # unless it joins another segment right away
            self.put(table.name, name, stored, record, gather=True)
        self._delete_segment(head.number)
        self.records -= head.slots - len(head.removed)
        return head.live_bytes

    def _scan(self, table: str, max_bytes: int) -> int:
        """Gather the finished ones among a table's next loose records. Returns the size of those scanned."""
        batch, prefix, size = self._batches[table], _prefix(table), 0
        found = [one for one in self._before.after(self._to_scan[table], max_bytes) if one[0].startswith(prefix)]
        for name, stored in found:
            size += len(stored)
            # A candidate may have joined a segment earlier in this transaction.
            if name not in batch.candidates and self._transaction.get(name) is not None:
                record = _verified(batch.table, name, stored)
                if record is None:
                    raise SnapshotError(f"a record of table {table!r} in the snapshot is corrupt")
                if batch.settled(record):
                    self._gather(batch, name, stored, record, written=True)
        if found:
            self._to_scan[table] = found[-1][0]
        else:
            del self._to_scan[table]
        return size

    def _scan_again(self, table: str) -> None:
        self._to_scan[table] = _prefix(table)

    # ------------------------------------------------------------------ segments

    def _gather(self, batch: _Batch, name: bytes, stored: bytes, record: Record, *, written: bool) -> None:
        batch.candidates[name] = _Candidate(stored, record)
        batch.size += len(stored)
        if not written:
            batch.unwritten.add(name)
        if len(batch.candidates) == SLOTS or batch.size >= SEGMENT_BYTES:
            self._write_segment(batch)

    def _write_segment(self, batch: _Batch) -> None:
        """Move all candidates of a batch into a new segment."""
        self._points.reach(SEGMENT)
        self._last_number = number = self._last_number + 1
        table, candidates, content = batch.table, sorted(batch.candidates.items()), ContentDigest()
        for slot, (name, (stored, record)) in enumerate(candidates):
            if name not in batch.unwritten:
                self._transaction.delete(name)
            content.add(hash_of(stored))
            self.moves[table.name, table.key(record)] = number * SLOTS + slot
        body = encode_body([(name, candidate.stored) for name, candidate in candidates])
        columns = encode_columns(table, [candidate.record for _, candidate in candidates])
        self._transaction.replace(key_of(BODY, number), body)
        self._transaction.replace(key_of(COLUMNS, number), columns)
        crcs, slots, size = (zlib.crc32(body), zlib.crc32(columns)), len(candidates), batch.size
        self._write_head(Head(number, table.name, BUILD, *crcs, slots, size, b"", size, content.digest))
        self.records += slots
        batch.candidates, batch.unwritten, batch.size = {}, set(), 0

    def _write_head(self, head: Head) -> None:
        self._heads[head.number] = head
        self._transaction.replace(key_of(HEAD, head.number), encode_head(head))
        if _needs_rewrite(head):
            self._to_rewrite.add(head.number)

    def _delete_segment(self, number: int) -> None:
        del self._heads[number]
        self._to_rewrite.discard(number)
        for part in (HEAD, BODY, COLUMNS):
            self._transaction.delete(key_of(part, number))


def _needs_rewrite(head: Head) -> bool:
    """Return whether most of a segment is unused, or another build computed its columns."""
    return 2 * head.live_bytes < head.written_bytes or head.build != BUILD


def _prefix(table: str) -> bytes:
    return table.encode() + b"\x00"


def _verified(table: Table[Any], name: bytes, stored: bytes) -> Record | None:
    """Decode a stored record, or return None if it is invalid."""
    if record_hash(name, data_of(stored)) != hash_of(stored):
        return None
    try:
        return decode_record(table, data_of(stored))
    except RECORD_ERRORS:
        return None
