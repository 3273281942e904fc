"""Read all records of a snapshot, whether they are loose or in segments.

Transfers, backups and `runstate inspect` use this reader, so the layout of a node's file never leaves that node.
"""

from collections.abc import Iterator

from runstate_cluster.runtime.interfaces import SnapshotReader
from runstate_cluster.storage.segments.format import BODY, key_of, live_records, read_body, read_heads

_LOOSE_READ_BYTES = 64 << 10


class RecordReader:
    """A single pass over the records of a consistent view, in no defined order.

    Args:
        file: The view. Closing this reader closes it.
        salvage: Also return the records of a corrupt segment. The caller must verify each record's hash.
    """

    def __init__(self, file: SnapshotReader, *, salvage: bool = False) -> None:
        self.file = file
        self._records = _records(file, salvage)

    def take(self, max_bytes: int) -> list[tuple[bytes, bytes]]:
        """Return the next (name, stored value) pairs until they reach `max_bytes`. Raises SnapshotError."""
        records = []
        for record in self._records:
            records.append(record)
            max_bytes -= len(record[0]) + len(record[1])
            if max_bytes <= 0:
                break
        return records

    def close(self) -> None:
        self.file.close()


def _records(file: SnapshotReader, salvage: bool) -> Iterator[tuple[bytes, bytes]]:
    name = None
    while loose := file.after(name, _LOOSE_READ_BYTES):
        yield from loose
        name = loose[-1][0]
    for head in read_heads(file):
        body = (file.get(key_of(BODY, head.number)) or b"") if salvage else read_body(file, head)
        yield from live_records(head, body)
