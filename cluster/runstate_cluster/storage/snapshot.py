"""A snapshot of the state machine: all records as of one log entry, updated incrementally in the background.

Durability comes from the WAL. The snapshot exists so that the log can be compacted, and so that finished records need
not stay in memory. Each write is one synced transaction, so a crash leaves the old or the new version.
This code runs in the snapshot thread, or before that thread starts.

Invariants: the index never decreases, and the stored digest and record count match the stored records.
"""

from collections.abc import Sequence
from contextlib import closing
from operator import itemgetter

from runstate_cluster.runtime import failpoints
from runstate_cluster.runtime.interfaces import SnapshotFile
from runstate_cluster.storage.record_reader import RecordReader
from runstate_cluster.storage.segments.format import SEGMENTED_FORMAT, read_heads
from runstate_cluster.storage.segments.layout import Layout
from runstate_cluster.storage.segments.source import SegmentSource
from runstate_cluster.storage.snapshot_format import (
    META_KEY,
    SnapshotError,
    SnapshotMeta,
    decode_meta,
    encode_meta,
    hash_of,
    seal,
)
from runstate_cluster.wal.records import WalIdentity
from runstate_statemachine.store.locators import Locators, Moves
from runstate_statemachine.store.snapshot import ContentDigest, FrozenState, SnapshotValues, record_name
from runstate_statemachine.store.tables import encode_record

BEFORE_COMMIT = failpoints.declare("image.before_commit", "a snapshot transaction is about to be committed")
RECORD = failpoints.declare("image.record", "a record is about to be written to a snapshot transaction")
AFTER_COMMIT = failpoints.declare("image.after_commit", "a snapshot is durable; the log is not yet compacted")
REORGANIZING = failpoints.declare("image.reorganizing", "a transaction that only moves records is about to commit")
REORGANIZED = failpoints.declare("image.reorganized", "records have moved durably; the store does not know yet")

SORT_BATCH_RECORDS = 4096  # limits how long one sort holds the GIL

_name = itemgetter(0)


class Snapshot:
    """A snapshot in its file. `owner` is the identity of the WAL that it belongs to.

    Attributes:
        source: Reads records from segments. It belongs to the event loop.
    """

    def __init__(
        self, name: str, file: SnapshotFile, owner: WalIdentity, points: failpoints.Failpoints | None = None
    ) -> None:
        """Read the metadata. Raises SnapshotError if it is corrupt, or from another release or node."""
        self.name = name
        self._file = file
        self._owner = owner
        self._points = points or failpoints.Failpoints()
        self.source = SegmentSource(file)
        with closing(file.reader()) as reader:
            data = reader.meta()
            if data is None and reader.after(b"", 1):
                raise SnapshotError("the snapshot has records but no metadata")
            self.meta = None if data is None else decode_meta(data)  # None for an empty snapshot
            if self.meta is not None and self.meta.owner != owner:
                raise SnapshotError(f"the snapshot belongs to {self.meta.owner}, but this node is {owner}")
            self._layout = Layout(file, read_heads(reader) if self._is_segmented else (), self._points)
        if self.meta is not None:
            self._layout.use_level(self.meta.values.feature_level)

    @property
    def index(self) -> int:
        """Index of the last entry that the snapshot includes; 0 if it is empty."""
        return 0 if self.meta is None else self.meta.index

    @property
    def _is_segmented(self) -> bool:
        return self.meta is not None and self.meta.values.format == SEGMENTED_FORMAT

    @property
    def has_backlog(self) -> bool:
        """Whether `reorganize` has work to do."""
        return self._layout.has_backlog

    @property
    def records_in_segments(self) -> int:
        return self._layout.records

    def take_moves(self) -> Moves:
        """Return the records that the latest `write` or `reorganize` moved. Pass them to `locators.relocate`."""
        moves, self._layout.moves = self._layout.moves, {}
        return moves

    def write(
        self, frozen: FrozenState, index: int, term: int, outdated: Locators | None = None, *, has_room: bool = True
    ) -> SnapshotMeta:
        """Durably advance the snapshot to the log entry with this index and term.

        Args:
            frozen: The changes since the previous write. They are consumed in batches, because freeing many records
                at once would hold the GIL and stall the event loop.
            index: The entry's index.
            term: The entry's term.
            outdated: The result of `locators.take_outdated`. Without it, the snapshot cannot have segments.
            has_room: If False, no segment is started, because it may not fit into the file's free pages.

        Raises:
            SnapshotError: The file then holds the old or the new version.
        """
        layout = self._layout
        assert outdated is not None or not layout.records, "changes to records in segments would be missed"
        gather = outdated is not None and has_room
        if index < self.index:
            raise SnapshotError(f"the snapshot would move back from entry {self.index} to {index}")
        content = ContentDigest() if self.meta is None else ContentDigest(self.meta.content, self.meta.records)
        layout.use_level(frozen.values.feature_level)
        with layout.transaction() as transaction:
            for place, locator in (outdated or {}).items():
                content.remove(layout.remove_from_segment(record_name(*place), locator))
            dirty = frozen.dirty
            layout.expect_changes(dirty)
            while dirty:
                # Insert in key order, so that new records fill pages sequentially.
                batch = [dirty.popitem() for _ in range(min(len(dirty), SORT_BATCH_RECORDS))]
                named = [(record_name(*place), place[0], record) for place, record in batch]
                for name, table, record in sorted(named, key=_name):
                    self._points.reach(RECORD)
                    if record is None:
                        old = transaction.pop(name)
                    else:
                        hashed, stored = seal(name, encode_record(record))
                        old = layout.put(table, name, stored, record, gather=gather)
                        content.add(hashed)
                    if old is not None:
                        content.remove(hash_of(old))
            layout.flush()
            meta = SnapshotMeta(self._owner, index, term, content.digest, content.records, frozen.values)
            transaction.replace(META_KEY, encode_meta(meta))
            self._points.reach(BEFORE_COMMIT)
        self.meta = meta
        self._points.reach(AFTER_COMMIT)
        return meta

    def reorganize(self, max_bytes: int) -> None:
        """Durably move about `max_bytes` of records into or out of segments. Raises SnapshotError like `write`."""
        assert self._is_segmented
        with self._layout.transaction():
            self._layout.reorganize(max_bytes)
            self._layout.flush()
            self._points.reach(REORGANIZING)
        self._points.reach(REORGANIZED)

    def fill(self, records: Sequence[tuple[bytes, bytes]], values: SnapshotValues) -> None:
        """Add records, in their stored form, to a snapshot with these values that is being received or restored."""
        self._layout.use_level(values.feature_level)
        with self._layout.transaction():
            for name, stored in records:
                self._layout.receive(name, stored)
            self._layout.flush()

    def finish(self, meta: SnapshotMeta) -> None:
        """Write the metadata after the last `fill`, and make the snapshot durable."""
        meta = SnapshotMeta(self._owner, meta.index, meta.term, meta.content, meta.records, meta.values)
        with self._file.transaction() as transaction:
            transaction.replace(META_KEY, encode_meta(meta))
        self._file.flush()
        self.meta = meta

    def reader(self) -> tuple[SnapshotMeta, RecordReader]:
        """Open a consistent reader. Close it promptly, because LMDB retains every page that it can see."""
        reader = self._file.reader()
        data = reader.meta()
        if data is None:
            reader.close()
            raise SnapshotError("there is no snapshot yet")
        return decode_meta(data), RecordReader(reader)

    def release_pages(self) -> None:
        """Remove the pages read so far from the process's resident memory. No reader may be open."""
        self._file.release_pages()

    def close(self) -> None:
        """Close the file. The store can then no longer read the records in its segments."""
        self.source.close()
        self._file.close()
