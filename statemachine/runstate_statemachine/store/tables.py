"""In-memory tables of immutable records, with an undo log.

Records change only through `Rows.put` and `Rows.delete`. Both log the change for rollback and update the derived data:
indexes, due items and sums. A store that is loaded from a dump equals the original. No result may depend on dict
insertion order.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Generic, TypeAlias, TypeVar

import msgspec

from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.agent_index import ActiveAgents, AgentLeases, SpaceOwner
from runstate_statemachine.store.auth_cache import AuthCache
from runstate_statemachine.store.deadline_index import DeadlineIndex, DeadlineObserver
from runstate_statemachine.store.dispatch_index import Dispatch, DispatchIndex
from runstate_statemachine.store.index_updates import Column, Share, States, TableObserver, UpdateSteps
from runstate_statemachine.store.indexes import (
    Counts,
    IndexDeclaration,
    Ordered,
    Sum,
    Unique,
    build,
    group_and_order,
    order_is_key,
)
from runstate_statemachine.store.packed_records import SETTLED_FORMS, PackedRecords, packing
from runstate_statemachine.store.usage_index import Breakdown, BreakdownIndex, Usage, UsageIndex, Usages
from runstate_statemachine.store.work import EXAMINED_PER_CHANGE, Work

R = TypeVar("R", bound=Record)


class Rows(Generic[R]):
    """The records of one table in one store."""

    get: Callable[[Any], R | None]  # returns the record with a key, or None

    def __init__(self, table: Table[R], store: Store) -> None:
        self.table = table
        self._key = table.key
        self._log_change = store.changes.append
        self._packing = None if table.settled is None else packing(table.record, table.settled)
        self._records: dict[Any, Any] = {} if self._packing is None else PackedRecords(self._packing, table.cached)
        self.get = self._records.get
        self._indexes: dict[Any, Any] = {one: build(one, store.agents) for one in table.indexes}
        self._index_list: tuple[TableObserver, ...] = tuple(self._indexes.values())
        self._has_state = "state" in table.record.__struct_fields__
        observers = [(index, one.states, one.fixed) for one, index in self._indexes.items()]
        records = self._records  # capturing `self` below would make a reference cycle
        for due in table.due:
            items = store.due[due.clock]
            observers.append((DeadlineObserver(due.kind, due.at, items), due.states, False))
            if due.lazy:
                items.postpone_lazily(due.kind, lambda key, at=due.at: at(records[key]))  # type: ignore[misc]
        self._usage = None if table.space is None else UsageIndex(table.space, table.weight, store.usage)
        if self._usage is not None:
            observers.append((self._usage, (), False))
        if table.invalidates_auth:
            observers.append((store.auth_cache, (), False))
        self._steps = UpdateSteps(observers)

    def __len__(self) -> int:
        return len(self._records)

    def __getitem__(self, key: Any) -> R:
        record: R = _stored_at(self._records, key)  # which saves a call for a record that is not settled
        return self._records[key] if type(record) in SETTLED_FORMS else record

    def __contains__(self, key: Any) -> bool:
        return key in self._records

    @property
    def weight(self) -> int:
        """The estimated size of all records, as charged to their spaces."""
        return 0 if self._usage is None else self._usage.total

    def all(self) -> Iterator[R]:
        """Iterate over all records in no defined order. The table must not change meanwhile."""
        return map(self._records.__getitem__, self._records)

    def put(self, record: R) -> R:
        """Insert or replace a record, and return it."""
        key = self._key(record)
        old = _stored_or_none(self._records, key)
        if type(old) in SETTLED_FORMS:
            old = self._records[key]
        self._replace(key, old, record)
        self._log_change((self, key, old, record))
        return record

    def delete(self, key: Any) -> None:
        """Remove an existing record."""
        old = self._records[key]
        self._replace(key, old, None)
        self._log_change((self, key, old, None))

    def load(self, records: Iterable[R], locators: Column | None = None, share: Share = list) -> None:
        """Add records to a new store in bulk. Do not read the table until `finish_load` has completed.

        With `locators`, only those are kept in place of the records. `share` is applied to all else that is kept.
        """
        records = list(records)
        if locators is None:  # keys and index values then refer to the shared fields
            records, share = list(share(records)), list
        keys = share(list(map(self._key, records)))
        stored = locators or (records if self._packing is None else list(map(self._packing.stored_form, records)))
        self.load_stored(keys, stored)
        by_state: dict[str, list[tuple[Any, R]]] = defaultdict(list)
        for key, record in zip(keys, records, strict=True):
            by_state[self.state_of(record)].append((key, record))
        for state, found in by_state.items():
            some_keys, some_records = zip(*found, strict=True)
            for observer in self.observers_of(state):
                observer.load(some_keys, some_records, share)

    def load_stored(self, keys: Column, stored: Column) -> None:
        """Add records in their stored form to a new store. The caller must also load them into the observers."""
        expected = len(self._records) + len(keys)
        self._records.update(zip(keys, stored, strict=True))
        assert len(self._records) == expected, f"duplicate key in table {self.table.name!r}"

    def state_of(self, record: R) -> str:
        return record.state if self._has_state else ""  # type: ignore[attr-defined]

    def observers_of(self, state: str) -> list[TableObserver]:
        """Return the observers that track records in this state."""
        return self._steps.observers_of(state)

    def finish_load(self) -> Iterator[int]:
        """Build the indexes in steps, yielding the number of records that each step processed."""
        for index in self._index_list:
            yield from index.finish_load()

    def find(self, index: Unique[R], value: Hashable) -> R | None:
        key = self._indexes[index].find(value)
        return None if key is None else self._records[key]

    def find_key(self, index: Unique[R], value: Hashable) -> Any:
        """Like `find`, but return the record's key without reading the record."""
        return self._indexes[index].find(value)

    def is_settled(self, key: Any) -> bool:
        """Return whether the record exists and is finished, so that reading it means decoding it, maybe from disk."""
        return isinstance(self._records, PackedRecords) and self._records.is_settled(key)

    def is_in_group(self, index: Ordered[R], group: Hashable, key: Any) -> bool:
        """Return whether a record is in the group, without reading it. The index must declare `key`."""
        assert index.key is not None
        return key in self._indexes[index].groups.get(group, ())

    def total(self, index: Sum[R] | Counts[R], group: Hashable) -> int:
        total: int = self._indexes[index].sums.get(group, 0)
        return total

    def count(self, index: Ordered[R], group: Hashable, after: Any = None) -> int:
        """Return the number of records in the group after the order value, which may be a tuple prefix."""
        count: int = self._indexes[index].count(group, after)
        return count

    def ordered(self, index: Ordered[R], group: Hashable, after: Any = None) -> Iterator[R]:
        """Iterate over the group's records after the order value. The table must not change meanwhile."""
        return map(self._records.__getitem__, self._indexes[index].ordered(group, after))

    def ordered_keys(self, index: Ordered[R], group: Hashable, after: Any = None) -> Iterator[Any]:
        """Like `ordered`, but yield the keys without reading the records."""
        keys: Iterator[Any] = self._indexes[index].ordered(group, after)
        return keys

    def order_before(self, index: Ordered[R], group: Hashable, before: Any = None) -> Any:
        """Return the order value of the record that `backwards` starts with, or None, without reading the record."""
        assert index.key is None
        return self._indexes[index].order_before(group, before)

    def backwards(self, index: Ordered[R], group: Hashable, before: Any = None) -> Iterator[R]:
        """Iterate over the group's records before the order value, in descending order."""
        return map(self._records.__getitem__, self._indexes[index].backwards(group, before))

    def backwards_keys(self, index: Ordered[R], group: Hashable, before: Any = None) -> Iterator[Any]:
        """Like `backwards`, but yield the keys without reading the records."""
        keys: Iterator[Any] = self._indexes[index].backwards(group, before)
        return keys

    def breakdown(self, index: Breakdown[R]) -> BreakdownIndex:
        """Return the index itself."""
        found: BreakdownIndex = self._indexes[index]
        return found

    def first(self, index: Ordered[R], group: Hashable) -> R | None:
        key = self._indexes[index].first(group)
        return None if key is None else self._records[key]

    def dispatch_index(self, index: Dispatch[R]) -> DispatchIndex:
        """Return the index itself. Its methods return keys instead of records."""
        found: DispatchIndex = self._indexes[index]
        return found

    def _replace(self, key: Any, old: R | None, new: R | None) -> None:
        """Change a record and all data derived from it. If this raises, nothing has changed."""
        before = None if old is None else old.state if self._has_state else ""  # type: ignore[attr-defined]
        after = None if new is None else new.state if self._has_state else ""  # type: ignore[attr-defined]
        stored = new if self._packing is None or new is None else self._packing.stored_form(new)
        steps = self._steps[before, after]
        try:
            for step in steps:
                step(key, old, new)
        except MemoryError:  # the node stops; undoing a half-done step could raise an error that looks deterministic
            raise
        except Exception:  # a duplicate unique value, or a bug in an index function
            for back in self._steps[after, before][: steps.index(step)]:
                back(key, new, old)
            raise
        if stored is None:
            del self._records[key]
        else:
            self._records[key] = stored


_stored_at, _stored_or_none = dict.__getitem__, dict.get
_encoder = msgspec.msgpack.Encoder()  # the snapshot encoding of records
_encode, _encode_into = _encoder.encode, _encoder.encode_into

Topic: TypeAlias = tuple[str, Any]  # (table name, the value that a watcher subscribes to)


@dataclass(frozen=True, eq=False)
class Due(Generic[R]):
    """Declares a scheduled action on a table's records.

    Attributes:
        kind: A unique name. Its alphabetical order breaks ties between equal deadlines, so it must never change.
        clock: "lease" or "wall".
        at: Returns a record's deadline, or None.
        run: The action. It must delete the record or change its deadline.
        states: The record states that can be due. Empty means all.
        lazy: The deadline is usually postponed before it passes, as with a lease. See `DeadlineIndex.postpone_lazily`.
    """

    kind: str
    clock: str
    at: Callable[[R], int | None]
    run: Callable[[Any, R], None]  # (Context, record)
    states: States = ()
    lazy: bool = False

    def when(self, record: Any) -> int | None:
        """Return the record's deadline, or None if it has none in its current state."""
        return None if self.states and record.state not in self.states else self.at(record)


@dataclass(frozen=True, eq=False)
class Table(Generic[R]):
    """Declares a table. Creating it at import time registers it in `TABLES`.

    Attributes:
        name: The persisted name, which must never change.
        record: The record type.
        key: Returns a record's key: a str or a tuple of str and int, with the same shape for all records.
        space: Returns the space that a record is charged to. None for tables that are not charged.
        weight: Estimates a record's size in bytes for the space's limit, from the record alone.
        size: Returns the length of the record's large values, such as payloads and results. It bounds pages, cleanup
            steps and sweeps, so it must depend on the record alone.
        topic: Returns the value that watchers of a record subscribe to. Defaults to the key.
        also: Returns further topic values, given the new record or the deleted one.
        watchable: Whether changes produce topics.
        indexes: The table's indexes.
        due: The table's scheduled actions.
        settled: Returns whether a record is finished, and should be stored packed or left on disk. It can still change.
        segments_since: The feature level from which a node may store the settled records in segments. Every build that
            supports this level must declare `settled`, because no other can load them.
        cached: How many settled records stay decoded after a read.
        invalidates_auth: Whether a change clears the authentication cache.
    """

    name: str
    record: type[R]
    key: Callable[[R], Any]
    space: Callable[[R], str] | None = None
    weight: Callable[[R], int] = lambda _: 256
    size: Callable[[R], int] = lambda _: 0
    topic: Callable[[R], Any] | None = None
    also: Callable[[R], Iterable[Any]] | None = None
    watchable: bool = True
    indexes: tuple[IndexDeclaration[R], ...] = ()
    due: tuple[Due[R], ...] = ()
    settled: Callable[[R], bool] | None = None
    segments_since: int = 2
    cached: int = 1
    invalidates_auth: bool = False

    def __post_init__(self) -> None:
        assert self.name not in TABLES, self.name
        TABLES[self.name] = self
        for due in self.due:
            assert due.clock in ("lease", "wall"), due
            assert self.watchable, "a table with due items must be watchable: the leader uses topics to detect progress"
            assert due.kind not in DUE_KINDS, due.kind
            DUE_KINDS[due.kind] = (self, due)


TABLES: dict[str, Table[Any]] = {}
DUE_KINDS: dict[str, tuple[Table[Any], Due[Any]]] = {}

PackedEvent: TypeAlias = tuple[int, str, str, str, str | None, bytes]  # sequence, type, kind, ID, run, payload
Change: TypeAlias = tuple["Rows[Any]", Any, Any, Any]  # rows, key, old record, new record
Dirty: TypeAlias = dict[tuple[str, Any], Record | None]  # (table name, key) to the current record, or None if deleted


def encode_record(record: Record) -> bytes:
    """Encode a record so that unset fields leave no trace, and a new field changes no stored digest.

    msgspec sizes the map header by the declared fields, so a 16th field widens it even while that field is unset.
    """
    data = _encode(record)
    if data.startswith(b"\xde\x00") and data[2] < 16:
        return bytes([0x80 | data[2]]) + data[3:]
    return data


@dataclass
class Store:
    """All tables of one replica, with the changes and events of the entry that is being applied."""

    changes: list[Change] = field(default_factory=list)
    events: list[tuple[str, PackedEvent]] = field(default_factory=list)
    usage: Usages = field(default_factory=dict)
    agents: ActiveAgents = field(default_factory=ActiveAgents)
    auth_cache: AuthCache = field(default_factory=AuthCache)
    due: dict[str, DeadlineIndex] = field(default_factory=lambda: {"lease": DeadlineIndex(), "wall": DeadlineIndex()})
    # The records changed since the last `take_dirty`, for the snapshot writer. None until the first call.
    dirty: Dirty | None = None
    _rows: dict[Table[Any], Rows[Any]] = field(default_factory=dict)
    _scratch: bytearray = field(default_factory=bytearray)

    def __post_init__(self) -> None:
        self._rows = {table: Rows(table, self) for table in TABLES.values()}

    @cached_property
    def work(self) -> Work:
        return Work(self.changes)

    def rows(self, table: Table[R]) -> Rows[R]:
        return self._rows[table]

    def undo(self, mark: int, event_mark: int) -> None:
        """Roll back changes, newest first, and discard their events.

        Args:
            mark: The length of `changes` to return to.
            event_mark: The length of `events` to return to.
        """
        del self.events[event_mark:]
        changes = self.changes
        self.work.examined += 2 * EXAMINED_PER_CHANGE * (len(changes) - mark)  # each was made, and is now reverted
        while len(changes) > mark:
            rows, key, old, new = changes.pop()
            rows._replace(key, new, old)

    def changed_bytes(self, mark: int) -> int:
        """Return the `Table.size` of the records changed since `mark`, counting the larger version of each."""
        total = 0
        for rows, _, old, new in self.changes[mark:]:
            size = rows.table.size
            total += max(0 if old is None else size(old), 0 if new is None else size(new))
        return total

    def require_writable(self, mark: int) -> None:
        """Raise OverflowError or ValueError if a record written since `mark` cannot be encoded in a snapshot.

        An example is an integer wider than 64 bits. Without this check, every node would crash at its next snapshot,
        and again after each restart when it replays the log.
        """
        written = []
        for rows, _, _, new in self.changes[mark:]:
            settled = rows.table.settled
            if settled is None or (new is not None and not settled(new)):  # packing has already encoded the others
                written.append(new)
        _encode_into(written, self._scratch)

    def commit(self) -> list[Topic]:
        """Clear the undo log and start a new event list. Return the topics that changed."""
        touched: dict[Topic, None] = {}
        dirty = self.dirty
        for rows, key, old, new in self.changes:
            table = rows.table
            name = table.name
            row = name, key
            if dirty is not None:
                dirty[row] = new
            if not table.watchable:
                continue
            topic, also, record = table.topic, table.also, old if new is None else new
            touched[row if topic is None else (name, topic(record))] = None
            if also is not None:
                for extra in also(record):
                    touched[name, extra] = None
        self.changes.clear()
        self.events = []
        return list(touched)

    def take_dirty(self) -> Dirty:
        """Return the records changed since the previous call, in O(1). The first call starts change tracking.

        Call this only between entries.
        """
        assert not self.changes, "an entry is being applied"
        dirty, self.dirty = self.dirty or {}, {}
        return dirty

    def dump(self) -> dict[str, dict[bytes, bytes]]:
        """Encode all records as {table name: {key: record}}, in key order."""
        return {
            table.name: dict(sorted((_encode(key), encode_record(rows[key])) for key in rows._records))
            for table, rows in sorted(self._rows.items(), key=lambda item: item[0].name)
        }

    def load(self, dump: Mapping[str, Mapping[bytes, bytes]]) -> None:
        """Fill an empty store from a dump; indexes, due items and sums are rebuilt."""
        for name, records in dump.items():
            if not records:
                continue
            rows = self._rows[TABLES[name]]
            rows.load(map(msgspec.msgpack.Decoder(rows.table.record).decode, records.values()))
        deque(self.finish(), 0)

    def finish(self) -> Iterator[int]:
        """Build the indexes of all tables in steps, yielding the number of records that each step processed."""
        for rows in self._rows.values():
            yield from rows.finish_load()


__all__ = [
    "DUE_KINDS",
    "TABLES",
    "AgentLeases",
    "Breakdown",
    "Change",
    "Counts",
    "Dirty",
    "Dispatch",
    "Due",
    "Ordered",
    "PackedEvent",
    "Rows",
    "SpaceOwner",
    "Store",
    "Sum",
    "Table",
    "Topic",
    "Unique",
    "Usage",
    "encode_record",
    "group_and_order",
    "order_is_key",
]
