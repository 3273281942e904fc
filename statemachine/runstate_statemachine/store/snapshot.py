"""Convert the state to snapshot data and back. The Raft layer stores the bytes.

A snapshot consists of `SnapshotValues` and one (name, content) pair per record. The name encodes table and key.
Indexes, due items and sums are rebuilt on load, and the loaded state equals the original. Format 2 has the same records
as format 1, but a node may store the finished ones in segments.

The content digest is the sum of all record hashes modulo 2^128. One change costs one subtraction and one addition, and
equal sets of records have equal digests in any order.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import cache
from hashlib import blake2b
from typing import Any

import msgspec
from msgspec.msgpack import Decoder

from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.columns import load_columns
from runstate_statemachine.store.indexes import ManyUniqueIndex, OrderedIndex, SumIndex, UniqueIndex
from runstate_statemachine.store.shared_strings import SharedStrings
from runstate_statemachine.store.tables import TABLES, Dirty, Store, Table, encode_record

FORMATS = {1: 1, 2: 2, 3: 2, 4: 2, 5: 2, 6: 2, 7: 2, 8: 2, 9: 2}  # the snapshot format of each level
HASH_BYTES = 16
LOADED_AT_ONCE = 256
DROPPED_AT_ONCE = 4096
# The exceptions that decoding an invalid record can raise.
RECORD_ERRORS = (msgspec.MsgspecError, KeyError, UnicodeError, AssertionError, TypeError, ValueError)

_LONG = b"\xc1"  # unused in MessagePack, so it cannot start an encoded key
_LONGEST_KEY = 384
_MODULUS = 1 << 128

_encode = msgspec.msgpack.Encoder().encode


class SnapshotStateError(Exception):
    """The snapshot is corrupt or comes from an incompatible release."""


class SnapshotValues(msgspec.Struct, frozen=True, array_like=True):
    """The state that a snapshot stores in addition to the records. Later formats append fields.

    Attributes:
        index: The last applied entry.
        chain: The chain digest after that entry.
    """

    format: int
    feature_level: int
    cluster_id: str
    index: int
    lease_now_ms: int
    wall_now_ms: int
    chain: bytes


class FrozenState(msgspec.Struct, frozen=True):
    """The state between two entries: its values, and the records changed since the previous freeze."""

    values: SnapshotValues
    dirty: Dirty


def format_of(feature_level: int) -> int:
    """Return the snapshot format to write at a feature level. The level is 0 before genesis."""
    return FORMATS[max(feature_level, 1)]


def check_values(values: SnapshotValues) -> None:
    """Raise SnapshotStateError if this build cannot read the snapshot."""
    if values.format not in FORMATS.values() or values.feature_level > max(FORMATS):
        raise SnapshotStateError(
            f"it has format {values.format} and feature level {values.feature_level}, but this build reads formats "
            f"{', '.join(map(str, sorted(set(FORMATS.values()))))} up to level {max(FORMATS)}: start a newer build"
        )


# ---------------------------------------------------------------------- record encoding


def record_name(table: str, key: Any) -> bytes:
    """Return a record's unique name in a snapshot, at most 450 bytes. Names of typical keys sort in key order."""
    encoded = _encode(key)
    if len(encoded) > _LONGEST_KEY:
        encoded = _LONG + blake2b(encoded, digest_size=32).digest()
    return b"%b\x00%b" % (table.encode(), encoded)


def record_hash(name: bytes, data: bytes) -> bytes:
    """Return a record's contribution to the content digest, HASH_BYTES long."""
    return blake2b(name + data, digest_size=HASH_BYTES).digest()


def decode_record(table: Table[Any], data: bytes) -> Record:
    """Decode a record's content. Raises one of RECORD_ERRORS."""
    return _decoder(table)(data)


@cache
def _decoder(table: Table[Any]) -> Callable[[bytes], Record]:
    return Decoder(table.record).decode


class ContentDigest:
    """The digest and the size of a set of records."""

    __slots__ = ("_sum", "records")

    def __init__(self, digest: bytes = bytes(HASH_BYTES), records: int = 0) -> None:
        self._sum = int.from_bytes(digest, "big")
        self.records = records

    @property
    def digest(self) -> bytes:
        return self._sum.to_bytes(HASH_BYTES, "big")

    def add(self, hashed: bytes) -> None:
        """Add a record by its hash."""
        self._sum = (self._sum + int.from_bytes(hashed, "big")) % _MODULUS
        self.records += 1

    def remove(self, hashed: bytes) -> None:
        """Remove a record by its hash."""
        self._sum = (self._sum - int.from_bytes(hashed, "big")) % _MODULUS
        self.records -= 1

    def merge(self, other: ContentDigest) -> None:
        """Add a set of other records."""
        self._sum = (self._sum + other._sum) % _MODULUS
        self.records += other.records


def records_of(store: Store) -> Iterator[tuple[bytes, bytes]]:
    """Yield the (name, content) of every record, in no defined order. The store must not change meanwhile."""
    for rows in store._rows.values():
        for key in rows._records:
            yield record_name(rows.table.name, key), encode_record(rows[key])


def content_of(store: Store) -> ContentDigest:
    """Compute the content digest with a full scan of the store."""
    content = ContentDigest()
    for name, data in records_of(store):
        content.add(record_hash(name, data))
    return content


# ---------------------------------------------------------------------- loading and freeing a store


class Loader:
    """Builds a store from the records of a snapshot, given in any order.

    Attributes:
        store: The new store. It is complete only after the iterator from `finish` is exhausted.
        content: The digest of the records added so far.
    """

    def __init__(self) -> None:
        self.store = Store()
        self.content = ContentDigest()
        self._table = b""  # the table of the previous record
        self._decode: Callable[[bytes], Record] = Decoder(Record).decode
        self._read: list[Record] = []  # buffered records of that table; batches load faster
        self._share = SharedStrings().share

    def add(self, name: bytes, data: bytes) -> bytes:
        """Add a record and return its hash.

        Raises SnapshotStateError if the record is invalid or an earlier record was a duplicate.
        """
        hashed = record_hash(name, data)
        self.content.add(hashed)
        table = name.partition(b"\x00")[0]
        try:
            if table != self._table:
                self._load()
                self._decode = _decoder(TABLES[table.decode()])
                self._table = table
            elif len(self._read) == LOADED_AT_ONCE:
                self._load()
            self._read.append(self._decode(data))
        except RECORD_ERRORS as error:
            raise SnapshotStateError(f"failed to load record {name[:80]!r}: {error}") from error
        return hashed

    def add_columns(self, table: str, locators: dict[int, int], columns: bytes) -> None:
        """Add records that stay on disk, as `columns.load_columns` does. The caller adds them to `content`.

        Raises SnapshotStateError like `add`.
        """
        try:
            load_columns(self.store.rows(TABLES[table]), columns, locators, self._share)
        except RECORD_ERRORS as error:
            raise SnapshotStateError(f"failed to load a segment of table {table!r}: {error}") from error

    def add_located(self, table: str, locators: Sequence[int], contents: Sequence[bytes]) -> None:
        """Like `add_columns`, but decode the records to index them."""
        try:
            rows = self.store.rows(TABLES[table])
            rows.load(map(_decoder(rows.table), contents), locators, self._share)
        except RECORD_ERRORS as error:
            raise SnapshotStateError(f"failed to load a segment of table {table!r}: {error}") from error

    def finish(self) -> Iterator[int]:
        """Build the indexes in steps, yielding the number of records that each step processed.

        Raises SnapshotStateError like `add`.
        """
        try:
            self._load()
        except RECORD_ERRORS as error:
            raise SnapshotStateError(f"failed to load a record: {error}") from error
        yield from self.store.finish()

    def _load(self) -> None:
        if self._read:
            self.store.rows(TABLES[self._table.decode()]).load(self._read, share=self._share)
            self._read = []


def drop(store: Store) -> Iterator[None]:
    """Free an unused store in steps. Freeing it all at once would block the thread for too long."""
    for rows in store._rows.values():
        yield from _empty(rows._records)
        for index in rows._index_list:
            match index:
                case ManyUniqueIndex():
                    for keys in index.keys.values():
                        yield from _empty(keys)
                    yield from _empty(index.keys)
                case UniqueIndex():
                    yield from _empty(index.keys)
                case SumIndex():
                    yield from _empty(index.sums)
                case OrderedIndex():
                    for members in index.groups.values():
                        yield from _shorten(members)
                    yield from _empty(index.groups)
    for items in store.due.values():
        parts: list[dict[Any, Any]] = [items._slots, *items._indexed_ms.values()]
        for part in parts:
            yield from _empty(part)
        while items._heap:
            del items._heap[-DROPPED_AT_ONCE:]
            yield


def _empty(kept: dict[Any, Any]) -> Iterator[None]:
    while kept:
        for _ in range(min(DROPPED_AT_ONCE, len(kept))):
            kept.popitem()
        yield


def _shorten(members: Any) -> Iterator[None]:
    """Shrink an index group until the remainder can be freed in one step."""
    while len(members) > DROPPED_AT_ONCE:
        for _ in range(DROPPED_AT_ONCE):
            members.remove(members.last())
        yield
