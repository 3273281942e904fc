"""One image of the state: all records as they were behind one log entry, kept up to date from behind.

The state in memory is what is read and the journal is what is durable; the image only lets the journal be short. Each
write is one synced transaction that takes the image from one log entry to a later one: after a crash it is the image of
the one or of the other. Everything here runs in the image thread, or before it has begun.

Invariants: the index never falls; the content digest and the number of records are those of the records that are there.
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

BEFORE_COMMIT = failpoints.declare("image.before_commit", "an image transaction is filled and about to be committed")
RECORD = failpoints.declare("image.record", "a record is about to be put into an image transaction")
AFTER_COMMIT = failpoints.declare("image.after_commit", "an image is durable, the log is not trimmed yet")


SORT_BATCH_RECORDS = 4096  # at a time: the interpreter is held while they are put in order

_name = itemgetter(0)


class Snapshot:
    """An image in its file. owner: the journal that it belongs to."""

    def __init__(
        self, name: str, file: SnapshotFile, owner: WalIdentity, points: failpoints.Failpoints | None = None
    ) -> None:
        """Raises ImageError when it is damaged, of another release, or somebody else's."""
        self.name = name
        self._file = file
        self._owner = owner
        self._points = points or failpoints.Failpoints()
        snapshot = file.reader()
        try:
            data = snapshot.meta()
            if data is None and snapshot.after(None, 1):
                raise SnapshotError("it has records and no description")
        finally:
            snapshot.close()
        self.meta = None if data is None else decode_meta(data)  # None: an empty one, of no entry
        if self.meta is not None and self.meta.owner != owner:
            raise SnapshotError(f"it belongs to {self.meta.owner}, this node is {owner}")

    @property
    def index(self) -> int:
        """Of the log entry that it ends with; 0 for an empty one."""
        return 0 if self.meta is None else self.meta.index

    def write(self, frozen: FrozenState, index: int, term: int) -> SnapshotMeta:
        """Bring the image to the log entry `index` of this term, durably.

        frozen: the machine behind that entry, with all that changed since the entry of the image. It is used up, since
        letting go of many records at once would hold the interpreter, and so the loop, for as long.
        Raises ImageError; then it may be either image.
        """
        if index < self.index:
            raise SnapshotError(f"the image would go back from entry {self.index} to {index}")
        content = ContentDigest() if self.meta is None else ContentDigest(self.meta.content, self.meta.records)
        with self._file.transaction() as transaction:
            dirty = frozen.dirty
            while dirty:
                # In order of their names, so that what is new fills a page after the other.
                some = [dirty.popitem() for _ in range(min(len(dirty), SORT_BATCH_RECORDS))]
                for name, record in sorted([(record_name(*place), record) for place, record in some], key=_name):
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
        """Add stored records of a draft."""
        with self._file.transaction() as transaction:
            for name, stored in records:
                transaction.replace(name, stored)

    def finish(self, meta: SnapshotMeta) -> None:
        """A draft has all its records: describe it, and make it durable."""
        meta = SnapshotMeta(self._owner, meta.index, meta.term, meta.content, meta.records, meta.values)
        with self._file.transaction() as transaction:
            transaction.replace(META_KEY, encode_meta(meta))
        self._file.flush()
        self.meta = meta

    def reader(self) -> tuple[SnapshotMeta, SnapshotReader]:
        """The image as it is now. The snapshot must be closed soon: LMDB keeps every page that it can see."""
        snapshot = self._file.reader()
        data = snapshot.meta()
        if data is None:
            snapshot.close()
            raise SnapshotError("there is no image yet")
        return decode_meta(data), snapshot

    def close(self) -> None:
        self._file.close()
