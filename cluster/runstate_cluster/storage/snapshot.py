"""A snapshot of the state machine: all records as of one log entry, updated incrementally in the background.

Reads are served from memory and durability comes from the WAL. The snapshot exists so that the log can be compacted.
Each write is one synced transaction that advances it to a later entry, so a crash leaves the old or the new version.
This code runs in the snapshot thread, or before that thread starts.

Invariants: the index never decreases, and the stored digest and record count match the stored records.
"""

from collections.abc import Sequence
from operator import itemgetter

from runstate_cluster.runtime import failpoints
from runstate_cluster.runtime.interfaces import SnapshotFile, SnapshotReader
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
from runstate_statemachine.store.snapshot import ContentDigest, FrozenState, record_name
from runstate_statemachine.store.tables import encode_record

BEFORE_COMMIT = failpoints.declare("image.before_commit", "a snapshot transaction is about to be committed")
RECORD = failpoints.declare("image.record", "a record is about to be written to a snapshot transaction")
AFTER_COMMIT = failpoints.declare("image.after_commit", "a snapshot is durable; the log is not yet compacted")


SORT_BATCH_RECORDS = 4096  # limits how long one sort holds the GIL

_name = itemgetter(0)


class Snapshot:
    """A snapshot in its file. `owner` is the identity of the WAL that it belongs to."""

    def __init__(
        self, name: str, file: SnapshotFile, owner: WalIdentity, points: failpoints.Failpoints | None = None
    ) -> None:
        """Read the metadata. Raises SnapshotError if it is corrupt, or from another release or node."""
        self.name = name
        self._file = file
        self._owner = owner
        self._points = points or failpoints.Failpoints()
        reader = file.reader()
        try:
            data = reader.meta()
            if data is None and reader.after(None, 1):
                raise SnapshotError("the snapshot has records but no metadata")
        finally:
            reader.close()
        self.meta = None if data is None else decode_meta(data)  # None for an empty snapshot
        if self.meta is not None and self.meta.owner != owner:
            raise SnapshotError(f"the snapshot belongs to {self.meta.owner}, but this node is {owner}")

    @property
    def index(self) -> int:
        """Index of the last entry that the snapshot includes; 0 if it is empty."""
        return 0 if self.meta is None else self.meta.index

    def write(self, frozen: FrozenState, index: int, term: int) -> SnapshotMeta:
        """Durably advance the snapshot to the log entry with this index and term.

        `frozen` holds the changes since the previous write. It is consumed in batches, because freeing many records at
        once would hold the GIL and stall the event loop. Raises SnapshotError, after which the file holds the old or
        the new version.
        """
        if index < self.index:
            raise SnapshotError(f"the snapshot would move back from entry {self.index} to {index}")
        content = ContentDigest() if self.meta is None else ContentDigest(self.meta.content, self.meta.records)
        with self._file.transaction() as transaction:
            dirty = frozen.dirty
            while dirty:
                # Insert in key order, so that new records fill pages sequentially.
                batch = [dirty.popitem() for _ in range(min(len(dirty), SORT_BATCH_RECORDS))]
                for name, record in sorted([(record_name(*place), record) for place, record in batch], key=_name):
                    self._points.reach(RECORD)
                    if record is None:
                        old = transaction.pop(name)
                    else:
                        hashed, stored = seal(name, encode_record(record))
                        old = transaction.replace(name, stored)
                        content.add(hashed)
                    if old is not None:
                        content.remove(hash_of(old))
            meta = SnapshotMeta(self._owner, index, term, content.digest, content.records, frozen.values)
            transaction.replace(META_KEY, encode_meta(meta))
            self._points.reach(BEFORE_COMMIT)
        self.meta = meta
        self._points.reach(AFTER_COMMIT)
        return meta

    def fill(self, records: Sequence[tuple[bytes, bytes]]) -> None:
        """Add records, in their stored form, to a snapshot that is being received or restored."""
        with self._file.transaction() as transaction:
            for name, stored in records:
                transaction.replace(name, stored)

    def finish(self, meta: SnapshotMeta) -> None:
        """Write the metadata after the last `fill`, and make the snapshot durable."""
        meta = SnapshotMeta(self._owner, meta.index, meta.term, meta.content, meta.records, meta.values)
        with self._file.transaction() as transaction:
            transaction.replace(META_KEY, encode_meta(meta))
        self._file.flush()
        self.meta = meta

    def reader(self) -> tuple[SnapshotMeta, SnapshotReader]:
        """Open a consistent reader. Close it promptly, because LMDB retains every page that it can see."""
        reader = self._file.reader()
        data = reader.meta()
        if data is None:
            reader.close()
            raise SnapshotError("there is no snapshot yet")
        return decode_meta(data), reader

    def close(self) -> None:
        self._file.close()
