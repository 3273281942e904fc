"""Read finished records from their segments for the state machine. This runs on the event loop.

The source keeps one reader open, and replaces it only when the store learns what a transaction has moved. The store's
locators therefore always match the version of the file that is read, whatever the snapshot thread does meanwhile.
"""

from collections.abc import Callable
from typing import Any

from runstate_cluster.runtime.interfaces import SnapshotFile, SnapshotReader
from runstate_cluster.storage.segments.format import read_record
from runstate_cluster.storage.snapshot_format import SnapshotError, data_of
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.snapshot import RECORD_ERRORS, decode_record
from runstate_statemachine.store.tables import Table


class SegmentSource:
    """Resolves the locators of one store.

    Attributes:
        on_failure: Called before a failed read raises. A node stops here, whether it was applying or serving a query.
    """

    def __init__(self, file: SnapshotFile) -> None:
        self._file = file
        self._reader: SnapshotReader | None = None
        self.on_failure: Callable[[SnapshotError], None] = lambda _: None

    def refresh(self) -> None:
        """Read from the latest committed version from now on. No write may be running."""
        self.close()
        self._reader = self._file.reader()

    def read(self, table: Table[Any], key: Any, locator: int) -> Record:
        """Return the record at a locator. Raises SnapshotError, which the state machine never catches."""
        if self._reader is None:
            raise SnapshotError("the snapshot that holds this record has been closed")
        try:
            return _read(self._reader, table, key, locator)
        except SnapshotError as error:
            self.on_failure(error)
            raise

    def close(self) -> None:
        if self._reader is not None:
            self._reader.close()
        self._reader = None


def _read(reader: SnapshotReader, table: Table[Any], key: Any, locator: int) -> Record:
    _, stored = read_record(reader, locator)
    try:
        record = decode_record(table, data_of(stored))
    except RECORD_ERRORS as error:
        raise SnapshotError(f"failed to decode a record of table {table.name!r} in the snapshot: {error}") from error
    if table.key(record) != key:
        raise SnapshotError(f"locator {locator} of table {table.name!r} leads to another record in the snapshot")
    return record
