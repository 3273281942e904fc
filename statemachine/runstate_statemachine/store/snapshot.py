"""What an image of a machine consists of, and a machine made of it again. Pure: who keeps the bytes is not known here.

An image is the machine's own values and one pair of bytes a record: its name (table and key) and its content. Indexes,
due items and sums are not in it; a machine loaded from an image equals the one that it was taken of.

The content digest is the sum modulo 2^128 of a hash of every record, so that one change is one subtraction and one
addition, in any order, and nodes with equal records have equal digests.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from hashlib import blake2b
from typing import Any

import msgspec
from msgspec.msgpack import Decoder

from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.indexes import ManyUniqueIndex, OrderedIndex, SumIndex, UniqueIndex
from runstate_statemachine.store.tables import TABLES, Dirty, Store, encode_record

FORMATS = {1: 1, 2: 1}  # feature level to the format that images are written in; the last two are read
HASH_BYTES = 16
LOADED_AT_ONCE = 256
DROPPED_AT_ONCE = 4096
# What reading a record raises that is none.
RECORD_ERRORS = (msgspec.MsgspecError, KeyError, UnicodeError, AssertionError, TypeError, ValueError)

_LONG = b"\xc1"  # never the first byte of a key in msgpack
_LONGEST_KEY = 384
_MODULUS = 1 << 128

_encode = msgspec.msgpack.Encoder().encode


class SnapshotStateError(Exception):
    """The bytes are no image that this build can load: damaged, or of another release."""


class SnapshotValues(msgspec.Struct, frozen=True, array_like=True):
    """What a machine has besides its records. Later formats add fields at the end.

    index: of the last entry that it applied. chain: the chain digest after it.
    """

    format: int
    feature_level: int
    cluster_id: str
    index: int
    lease_now_ms: int
    wall_now_ms: int
    chain: bytes


class FrozenState(msgspec.Struct, frozen=True):
    """A machine between two entries: its values, and the records that changed since it was frozen the last time."""

    values: SnapshotValues
    dirty: Dirty


def format_of(feature_level: int) -> int:
    """The format to write while the cluster is at this feature level; before genesis it is at level 0."""
    return FORMATS[max(feature_level, 1)]


def check_values(values: SnapshotValues) -> None:
    """Raises ImageStateError for what this build cannot read."""
    if values.format not in FORMATS.values() or values.feature_level > max(FORMATS):
        raise SnapshotStateError(
            f"it has format {values.format} of feature level {values.feature_level}, this build reads formats "
            f"{', '.join(map(str, sorted(set(FORMATS.values()))))} up to level {max(FORMATS)}: start a newer build"
        )


# ---------------------------------------------------------------------- records as bytes


def record_name(table: str, key: Any) -> bytes:
    """The name of a record in an image: unique, at most 450 bytes, and in the order of keys for the usual ones."""
    encoded = _encode(key)
    if len(encoded) > _LONGEST_KEY:
        encoded = _LONG + blake2b(encoded, digest_size=32).digest()
    return b"%b\x00%b" % (table.encode(), encoded)


def record_hash(name: bytes, data: bytes) -> bytes:
    """What a record adds to the content digest, HASH_BYTES of it."""
    return blake2b(name + data, digest_size=HASH_BYTES).digest()


class ContentDigest:
    """The content digest of a set of records, and how many there are."""

    __slots__ = ("_sum", "records")

    def __init__(self, digest: bytes = bytes(HASH_BYTES), records: int = 0) -> None:
        self._sum = int.from_bytes(digest, "big")
        self.records = records

    @property
    def digest(self) -> bytes:
        return self._sum.to_bytes(HASH_BYTES, "big")

    def add(self, hashed: bytes) -> None:
        """A record came."""
        self._sum = (self._sum + int.from_bytes(hashed, "big")) % _MODULUS
        self.records += 1

    def remove(self, hashed: bytes) -> None:
        """A record went."""
        self._sum = (self._sum - int.from_bytes(hashed, "big")) % _MODULUS
        self.records -= 1


def records_of(store: Store) -> Iterator[tuple[bytes, bytes]]:
    """(name, content) of every record of a store, in no order; nothing may change meanwhile."""
    for rows in store._rows.values():
        for key in rows._records:
            yield record_name(rows.table.name, key), encode_record(rows[key])


def content_of(store: Store) -> ContentDigest:
    """Of a whole store, by going through all of it."""
    content = ContentDigest()
    for name, data in records_of(store):
        content.add(record_hash(name, data))
    return content


# ---------------------------------------------------------------------- a store from an image, and the end of one


class Loader:
    """Fills a store from the records of an image, in any order; indexes, due items and sums follow.

    store: whole only once `finish` has gone through all its steps.
    """

    def __init__(self) -> None:
        self.store = Store()
        self.content = ContentDigest()
        self._table = b""  # of the last record
        self._decode: Callable[[bytes], Record] = Decoder(Record).decode
        self._read: list[Record] = []  # of that table; they go into the store together, which costs two thirds as much

    def add(self, name: bytes, data: bytes) -> bytes:
        """Returns the hash. Raises ImageStateError for a record that is none, or after one that was there already."""
        hashed = record_hash(name, data)
        self.content.add(hashed)
        table = name.partition(b"\x00")[0]
        try:
            if table != self._table:
                self._load()
                self._decode = Decoder(TABLES[table.decode()].record).decode
                self._table = table
            elif len(self._read) == LOADED_AT_ONCE:
                self._load()
            self._read.append(self._decode(data))
        except RECORD_ERRORS as error:
            raise SnapshotStateError(f"record {name[:80]!r} is none of this build: {error}") from error
        return hashed

    def finish(self) -> Iterator[int]:
        """All records were added: make the store ready, in steps. Each yields how many records it was for.

        Raises ImageStateError as `add`.
        """
        try:
            self._load()
        except RECORD_ERRORS as error:
            raise SnapshotStateError(f"a record is none of this build: {error}") from error
        yield from self.store.finish()

    def _load(self) -> None:
        if self._read:
            self.store.rows(TABLES[self._table.decode()]).load(self._read)
            self._read = []


def drop(store: Store) -> Iterator[None]:
    """Take a store that nobody uses any more apart, in steps: all of it at once would hold its thread for long."""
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
    """Leave few enough members of an index's group that the rest goes in one step."""
    while len(members) > DROPPED_AT_ONCE:
        for _ in range(DROPPED_AT_ONCE):
            members.remove(members[len(members) - 1])
        yield
