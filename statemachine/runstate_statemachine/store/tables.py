"""Tables of immutable records, behind one door.

Records are changed and found by `rows`. Everything else is derived from them and never stored: a store loaded from a
dump equals the store that was dumped. Nothing here may depend on the order in which a dict was filled.

The records of one table, and how they are found.

A record changes only by `Rows.put` and `Rows.delete`. Both note the change, so that it can be undone, and have all
follow that is derived from records: indexes, due items, sums.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Generic, TypeAlias, TypeVar

import msgspec

from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.agent_index import ActiveAgents, AgentLeases, SpaceOwner
from runstate_statemachine.store.auth_cache import AuthCache
from runstate_statemachine.store.deadline_index import DeadlineIndex, DeadlineObserver
from runstate_statemachine.store.dispatch_index import Dispatch, DispatchIndex
from runstate_statemachine.store.index_updates import States, TableObserver, UpdateSteps
from runstate_statemachine.store.indexes import (
    Counts,
    IndexDeclaration,
    Ordered,
    OrderedIndex,
    Sum,
    SumIndex,
    Unique,
    UniqueIndex,
    build,
)
from runstate_statemachine.store.packed_records import PackedRecords, packing
from runstate_statemachine.store.usage_index import Usage, UsageIndex, Usages

R = TypeVar("R", bound=Record)


class Rows(Generic[R]):
    """The records of one table in one store."""

    get: Callable[[Any], R | None]  # the record of a key, if there is one

    def __init__(self, table: Table[R], store: Store) -> None:
        self.table = table
        self._key = table.key
        self._log_change = store.changes.append
        self._packing = None if table.settled is None else packing(table.record, table.settled)
        self._records: dict[Any, Any] = {} if self._packing is None else PackedRecords(self._packing)
        self.get = self._records.get
        self._indexes: dict[Any, TableObserver] = {one: build(one, store.agents) for one in table.indexes}
        self._index_list = tuple(self._indexes.values())
        self._has_state = "state" in table.record.__struct_fields__
        followers = [(index, one.states, one.fixed) for one, index in self._indexes.items()]
        for due in table.due:
            items = store.due[due.clock]
            followers.append((DeadlineObserver(due.kind, due.at, items), due.states, False))
            if due.lazy:
                items.postpone_lazily(due.kind, lambda key, at=due.at: at(self._records[key]))  # type: ignore[misc]
        self._usage = None if table.space is None else UsageIndex(table.space, table.weight, store.usage)
        if self._usage is not None:
            followers.append((self._usage, (), False))
        if table.invalidates_auth:
            followers.append((store.auth_cache, (), False))
        self._steps = UpdateSteps(followers)

    def __len__(self) -> int:
        return len(self._records)

    def __getitem__(self, key: Any) -> R:
        record: R = self._records[key]
        return record

    def __contains__(self, key: Any) -> bool:
        return key in self._records

    @property
    def weight(self) -> int:
        """What the spaces pay for all the records together."""
        return 0 if self._usage is None else self._usage.total

    def all(self) -> Iterator[R]:
        """Every record, in no order: for what is done to each of them by itself. Nothing may change meanwhile."""
        return map(self._records.__getitem__, self._records)

    def put(self, record: R) -> R:
        """Add the record, or replace the one of its key. Returns it."""
        key = self._key(record)
        old = self.get(key)
        self._replace(key, old, record)
        self._log_change((self, key, old, record))
        return record

    def delete(self, key: Any) -> None:
        """Remove an existing record."""
        old = self._records[key]
        self._replace(key, old, None)
        self._log_change((self, key, old, None))

    def load(self, records: Iterable[R]) -> None:
        """Add records to a store that is being made. Nothing may be looked for in it before the rows have settled."""
        there, key_of, packing = self._records, self._key, self._packing
        found: dict[str, list[tuple[Any, R]]] = defaultdict(list)
        for record in records:
            key = key_of(record)
            assert key not in there, f"{key!r} is there twice"
            there[key] = record if packing is None else packing.stored_form(record)
            found[record.state if self._has_state else ""].append((key, record))  # type: ignore[attr-defined]
        for state, some in found.items():
            for follower in self._steps.observers_of(state):
                follower.load(some)

    def finish_load(self) -> Iterator[int]:
        """All records are loaded: make ready what follows them, in steps. Each yields how many records it was for."""
        for index in self._index_list:
            yield from index.finish_load()

    def find(self, index: Unique[R], value: Hashable) -> R | None:
        found = self._indexes[index]
        assert isinstance(found, UniqueIndex)
        key = found.find(value)
        return None if key is None else self._records[key]

    def total(self, index: Sum[R] | Counts[R], group: Hashable) -> int:
        found = self._indexes[index]
        assert isinstance(found, SumIndex)
        return found.sums.get(group, 0)

    def count(self, index: Ordered[R], group: Hashable, after: Any = None) -> int:
        """How many records the group has, behind the given order value (a tuple may be cut short)."""
        count: int = self._indexes[index].count(group, after)  # type: ignore[attr-defined]
        return count

    def ordered(self, index: Ordered[R], group: Hashable, after: Any = None) -> Iterator[R]:
        """The group's records in order, behind the given order value; nothing may change while it is read."""
        return map(self._records.__getitem__, self._ordered(index).ordered(group, after))

    def backwards(self, index: Ordered[R], group: Hashable, before: Any = None) -> Iterator[R]:
        """The group's records from the last one to the first, only those below the given order value."""
        return map(self._records.__getitem__, self._ordered(index).backwards(group, before))

    def first(self, index: Ordered[R], group: Hashable) -> R | None:
        key = self._ordered(index).first(group)
        return None if key is None else self._records[key]

    def _ordered(self, index: Ordered[R]) -> OrderedIndex:
        found = self._indexes[index]
        assert isinstance(found, OrderedIndex)
        return found

    def dispatch_index(self, index: Dispatch[R]) -> DispatchIndex:
        """The index itself, which answers with keys."""
        found = self._indexes[index]
        assert isinstance(found, DispatchIndex)
        return found

    def _replace(self, key: Any, old: R | None, new: R | None) -> None:
        """The only place where records and all that follows them change. Changes nothing when it raises."""
        before = None if old is None else old.state if self._has_state else ""  # type: ignore[attr-defined]
        after = None if new is None else new.state if self._has_state else ""  # type: ignore[attr-defined]
        kept = new if self._packing is None or new is None else self._packing.stored_form(new)
        steps = self._steps[before, after]
        try:
            for step in steps:
                step(key, old, new)
        except Exception:  # a value that is taken, or a defect in a declared function
            for back in self._steps[after, before][: steps.index(step)]:
                back(key, new, old)
            raise
        if kept is None:
            del self._records[key]
        else:
            self._records[key] = kept


_encoder = msgspec.msgpack.Encoder()  # as records are written into images
_encode, _encode_into = _encoder.encode, _encoder.encode_into

Topic: TypeAlias = tuple[str, Any]  # (table name, what a waiting reader of it names)


@dataclass(frozen=True, eq=False)
class Due(Generic[R]):
    """Something to do with a record once its time has come; `at` is None while there is nothing.

    clock: "lease" or "wall". run must change the record so that it is not due any more at the same time. states: those
    of the records that may be due, empty for all. put_off: its time is mostly made later before it has come, as that of
    a lease; the item then moves only when it comes up (`DueItems.put_off`).
    """

    kind: str
    clock: str
    at: Callable[[R], int | None]
    run: Callable[[Any, R], None]  # (Context, record)
    states: States = ()
    lazy: bool = False

    def when(self, record: Any) -> int | None:
        """The time at which the record is due, None if it is not to be."""
        return None if self.states and record.state not in self.states else self.at(record)


@dataclass(frozen=True, eq=False)
class Table(Generic[R]):
    """The declaration of a table. Declared once at import; `TABLES` has all of them.

    key: the record's key, a str or a tuple of str and int, of one shape. space: the space that the record counts for,
    None for what no space pays for. weight: its size in bytes for the space's bound, roughly, from the record alone.
    topic: what a reader who waits for a change of the record names; by default the key. also: what else such
    readers may name, of a record as it is after the change, or of one that was deleted. awaited: whether anybody may
    wait for a change of its records at all. settled: whether nothing is expected of a record any more, so that it is
    kept packed. callers: its records say who may call.
    """

    name: str
    record: type[R]
    key: Callable[[R], Any]
    space: Callable[[R], str] | None = None
    weight: Callable[[R], int] = lambda _: 256
    topic: Callable[[R], Any] | None = None
    also: Callable[[R], Iterable[Any]] | None = None
    watchable: bool = True
    indexes: tuple[IndexDeclaration[R], ...] = ()
    due: tuple[Due[R], ...] = ()
    settled: Callable[[R], bool] | None = None
    invalidates_auth: bool = False

    def __post_init__(self) -> None:
        assert self.name not in TABLES, self.name
        TABLES[self.name] = self
        for due in self.due:
            assert due.clock in ("lease", "wall"), due
            assert self.watchable, "the leader tells by what is touched whether due work gets on"
            assert due.kind not in DUE_KINDS, due.kind
            DUE_KINDS[due.kind] = (self, due)


TABLES: dict[str, Table[Any]] = {}
DUE_KINDS: dict[str, tuple[Table[Any], Due[Any]]] = {}

PackedEvent: TypeAlias = tuple[
    int, str, str, str, str | None, bytes
]  # number in the entry, type, kind, id, run, payload
Change: TypeAlias = tuple["Rows[Any]", Any, Any, Any]  # rows, key, old record, new record
Dirty: TypeAlias = dict[tuple[str, Any], Record | None]  # (table name, key) to the record as it is now, None for none


def encode_record(record: Record) -> bytes:
    """Encode a record so that unset fields leave no trace, and older builds compute the same digest.

    msgspec sizes the map header by the declared fields, so a 16th field widens it even while that field is unset.
    """
    data = _encode(record)
    if data.startswith(b"\xde\x00") and data[2] < 16:
        return bytes([0x80 | data[2]]) + data[3:]
    return data


@dataclass
class Store:
    """All tables of one replica, with the changes since it was last settled, and the events told of them, by space."""

    changes: list[Change] = field(default_factory=list)
    events: list[tuple[str, PackedEvent]] = field(default_factory=list)
    usage: Usages = field(default_factory=dict)
    agents: ActiveAgents = field(default_factory=ActiveAgents)
    auth_cache: AuthCache = field(default_factory=AuthCache)
    due: dict[str, DeadlineIndex] = field(default_factory=lambda: {"lease": DeadlineIndex(), "wall": DeadlineIndex()})
    # What was changed since it was last taken, for whoever writes images; None while nobody does.
    dirty: Dirty | None = None
    _rows: dict[Table[Any], Rows[Any]] = field(default_factory=dict)
    _scratch: bytearray = field(default_factory=bytearray)

    def __post_init__(self) -> None:
        self._rows = {table: Rows(table, self) for table in TABLES.values()}

    def rows(self, table: Table[R]) -> Rows[R]:
        return self._rows[table]

    def undo(self, mark: int, told: int) -> None:
        """Take back every change behind the mark (a former length of `changes`), newest first, and what was told of it.

        told: a former length of `told`.
        """
        del self.events[told:]
        changes = self.changes
        while len(changes) > mark:
            rows, key, old, new = changes.pop()
            rows._replace(key, new, old)

    def require_writable(self, mark: int) -> None:
        """Raises OverflowError or ValueError for a record behind the mark that no image could hold.

        Such as one with an integer of more than 64 bits: every node would stop at its next image, and again at each
        start, for the log leads there.
        """
        written = []
        for rows, _, _, new in self.changes[mark:]:
            settled = rows.table.settled
            if settled is None or (new is not None and not settled(new)):  # else it was encoded when it was packed
                written.append(new)
        _encode_into(written, self._scratch)

    def commit(self) -> list[Topic]:
        """Forget the changes, and begin another list of events. Returns the topics that changed, for those who wait."""
        touched: dict[Topic, None] = {}
        dirty = self.dirty
        for rows, key, old, new in self.changes:
            table = rows.table
            place = (table.name, key)
            if dirty is not None:
                dirty[place] = new
            if not table.watchable:
                continue
            topic = table.topic
            touched[place if topic is None else (table.name, topic(new if new is not None else old))] = None
            if table.also is not None:
                for beside in table.also(new if new is not None else old):
                    touched[table.name, beside] = None
        self.changes.clear()
        self.events = []
        return list(touched)

    def take_dirty(self) -> Dirty:
        """Every record changed by an entry since the last call, in O(1); begins to note changes with the first call.

        Only between two entries.
        """
        assert not self.changes, "an entry is being applied"
        dirty, self.dirty = self.dirty or {}, {}
        return dirty

    def dump(self) -> dict[str, dict[bytes, bytes]]:
        """Every record, encoded: table name to encoded key to encoded record, in key order."""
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
        """All records are loaded: make ready what follows them, in steps. Each yields how many records it was for."""
        for rows in self._rows.values():
            yield from rows.finish_load()


__all__ = [
    "DUE_KINDS",
    "TABLES",
    "AgentLeases",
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
]
