"""Tables of immutable records, behind one door.

Records are changed and found by `rows`. Everything else is derived from them and never stored: a store loaded from a
dump equals the store that was dumped. Nothing here may depend on the order in which a dict was filled.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Generic, TypeAlias, TypeVar

import msgspec

from statemachine.agents import Agents, AtWork, Home
from statemachine.callers import Callers
from statemachine.charges import Usage, Usages
from statemachine.due import DueItems
from statemachine.following import States
from statemachine.indexes import Declared, Ordered, Unique
from statemachine.rows import Rows
from statemachine.shelves import Shelved
from statemachine.tallies import Tallies, Tally
from statemachine.types import Record

R = TypeVar("R", bound=Record)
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
    put_off: bool = False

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
    awaited: bool = True
    indexes: tuple[Declared[R], ...] = ()
    due: tuple[Due[R], ...] = ()
    settled: Callable[[R], bool] | None = None
    callers: bool = False

    def __post_init__(self) -> None:
        assert self.name not in TABLES, self.name
        TABLES[self.name] = self
        for due in self.due:
            assert due.clock in ("lease", "wall"), due
            assert self.awaited, "the leader tells by what is touched whether due work gets on"
            assert due.kind not in DUE_KINDS, due.kind
            DUE_KINDS[due.kind] = (self, due)


TABLES: dict[str, Table[Any]] = {}
DUE_KINDS: dict[str, tuple[Table[Any], Due[Any]]] = {}

Packed: TypeAlias = tuple[int, str, str, str, str | None, bytes]  # number in the entry, type, kind, id, run, payload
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
    told: list[tuple[str, Packed]] = field(default_factory=list)
    usage: Usages = field(default_factory=dict)
    agents: Agents = field(default_factory=Agents)
    callers: Callers = field(default_factory=Callers)
    due: dict[str, DueItems] = field(default_factory=lambda: {"lease": DueItems(), "wall": DueItems()})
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
        del self.told[told:]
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

    def settle(self) -> list[Topic]:
        """Forget the changes, and begin another list of events. Returns the topics that changed, for those who wait."""
        touched: dict[Topic, None] = {}
        dirty = self.dirty
        for rows, key, old, new in self.changes:
            table = rows.table
            place = (table.name, key)
            if dirty is not None:
                dirty[place] = new
            if not table.awaited:
                continue
            topic = table.topic
            touched[place if topic is None else (table.name, topic(new if new is not None else old))] = None
            if table.also is not None:
                for beside in table.also(new if new is not None else old):
                    touched[table.name, beside] = None
        self.changes.clear()
        self.told = []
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
            yield from rows.settle()


__all__ = [
    "DUE_KINDS",
    "TABLES",
    "AtWork",
    "Change",
    "Dirty",
    "Due",
    "Home",
    "Ordered",
    "Packed",
    "Rows",
    "Shelved",
    "Store",
    "Table",
    "Tallies",
    "Tally",
    "Topic",
    "Unique",
    "Usage",
    "encode_record",
]
