"""Keep track of the finished records that a node stores in the segments of its snapshot instead of in memory.

The store holds only a locator for such a record: an integer that the node's `read` function resolves. Which records
these are differs between nodes, and no result depends on it.

A change replaces the locator with the new record, and leaves it in `PackedRecords.displaced`. The snapshot write that
includes the change then removes the old version from its segment. Call these functions only between entries, and
alternate `take_outdated` and `relocate` with the snapshot's transactions.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, TypeAlias

from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.packed_records import PackedRecords
from runstate_statemachine.store.tables import Dirty, Store, Table

Locators: TypeAlias = dict[tuple[str, Any], int]  # by (table name, key)
Moves: TypeAlias = dict[tuple[str, Any], int | Record]  # the new locator, or the record if it has left the segments


def attach(store: Store, read: Callable[[Table[Any], Any, int], Record]) -> None:
    """Let the store resolve locators with `read(table, key, locator)`.

    `read` must return the right record or raise an exception that is not in `machine.DETERMINISTIC_ERRORS`.
    """
    for table, records in _packed(store):
        records.read = partial(read, table)


def take_outdated(store: Store, dirty: Dirty, queued: Sequence[Dirty]) -> Locators:
    """Return the locators of the old versions of the records in `dirty`, which is about to be written.

    Args:
        store: The store that `dirty` was taken from.
        dirty: The changes that the next transaction writes.
        queued: The changes that were taken from the store after `dirty`.
    """
    outdated: Locators = {}
    unwritten = _unwritten(store, queued)
    for table, records in _packed(store):
        displaced, records.displaced = records.displaced, {}
        for key, locator in displaced.items():
            row = table.name, key
            if row in dirty:
                outdated[row] = locator
            elif row in unwritten:
                records.displaced[key] = locator
            else:  # the change was rolled back
                records.relocate(key, locator)
    return outdated


def relocate(store: Store, moves: Moves, queued: Sequence[Dirty]) -> None:
    """Apply the moves of a committed transaction. A record that has changed since then stays in memory.

    Args:
        store: The store whose snapshot was written.
        moves: What the transaction moved.
        queued: The changes that were taken from the store, but are not written yet.
    """
    tables = {table.name: records for table, records in _packed(store)}
    unwritten = _unwritten(store, queued)
    for row, target in moves.items():
        name, key = row
        records = tables[name]
        records.displaced.pop(key, None)
        if row not in unwritten:
            records.relocate(key, target)
        elif type(target) is int:
            records.displaced[key] = target


def _unwritten(store: Store, queued: Sequence[Dirty]) -> Dirty:
    assert not store.changes, "an entry is being applied"
    assert store.dirty is not None, "changes are not tracked"
    if not queued:
        return store.dirty
    return {row: record for dirty in (*queued, store.dirty) for row, record in dirty.items()}


def _packed(store: Store) -> Iterator[tuple[Table[Any], PackedRecords]]:
    for table, rows in store._rows.items():
        if isinstance(rows._records, PackedRecords):
            yield table, rows._records
