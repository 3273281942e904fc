"""The on-disk format of a segment: up to 256 finished records of one table, in three values of the snapshot file.

    head      checksums, the removed slots, and the digest of the remaining records
    body      an offset table, then each record's name, hash and content
    columns   the records' keys and index values (`runstate_statemachine.store.columns`)

Only the head ever changes. The keys of all three sort before the names of loose records.
"""

import secrets
import struct
import zlib
from collections.abc import Iterator, Sequence
from hashlib import blake2b
from itertools import accumulate, pairwise
from pathlib import Path

import msgspec

import runstate_statemachine
from runstate_cluster.runtime.interfaces import SnapshotReader
from runstate_cluster.runtime.version import release
from runstate_cluster.storage.snapshot_format import SnapshotError, data_of, hash_of
from runstate_statemachine.store.snapshot import record_hash

SEGMENTED_FORMAT = 2  # the snapshot format that has segments
SLOTS = 256  # a record's locator is `segment number * SLOTS + slot`

HEAD, BODY, COLUMNS = b"\x00sh", b"\x00sb", b"\x00sc"

_BUILD_BYTES = 8
_HEADS_READ_BYTES = 64 << 10
_BOUNDS = struct.Struct(">II")
_encode = msgspec.msgpack.Encoder().encode


def fingerprint_source(package: Path) -> bytes:
    """Hash the source of a package. Without source files, return a value that matches no other process."""
    paths = sorted(package.rglob("*.py"))
    if not paths:
        return secrets.token_bytes(_BUILD_BYTES)
    digest = blake2b(release().encode(), digest_size=_BUILD_BYTES)
    for path in paths:
        digest.update(path.read_bytes())
    return digest.digest()


# Any change to the state machine could define an index differently.
BUILD = fingerprint_source(Path(runstate_statemachine.__file__).parent)


class Head(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The description of a segment.

    Attributes:
        build: The build that computed the columns. Other builds ignore them.
        slots: Number of records in the body.
        written_bytes: Their total size.
        removed: The slots whose records have since been changed or deleted, one byte each.
        live_bytes: Total size of the other records.
        content: Their digest.
    """

    number: int
    table: str
    build: bytes
    body_crc: int
    columns_crc: int
    slots: int
    written_bytes: int
    removed: bytes
    live_bytes: int
    content: bytes

    @property
    def live_slots(self) -> bytes:
        return bytes(range(self.slots)).translate(None, self.removed)


_decode_head = msgspec.msgpack.Decoder(Head).decode


def key_of(part: bytes, number: int) -> bytes:
    """Return the key of a segment's HEAD, BODY or COLUMNS."""
    return part + number.to_bytes(8, "big")


def encode_head(head: Head) -> bytes:
    data = _encode(head)
    return zlib.crc32(data).to_bytes(4, "big") + data


def encode_body(records: Sequence[tuple[bytes, bytes]]) -> bytes:
    """Encode (name, stored value) pairs."""
    entries = [len(name).to_bytes(2, "big") + name + stored for name, stored in records]
    offsets = accumulate(map(len, entries), initial=4 * (len(entries) + 1))
    return struct.pack(f">{len(entries) + 1}I", *offsets) + b"".join(entries)


def read_heads(reader: SnapshotReader) -> Iterator[Head]:
    """Yield the heads of all segments, oldest first. Raises SnapshotError if one is corrupt."""
    key = HEAD
    while found := reader.after(key, _HEADS_READ_BYTES):
        for key, value in found:
            if not key.startswith(HEAD):
                return
            if zlib.crc32(value[4:]).to_bytes(4, "big") != value[:4]:
                raise _corrupt(int.from_bytes(key[len(HEAD) :], "big"), "checksum mismatch in its head")
            head = _decode_head(value[4:])
            if key != key_of(HEAD, head.number):
                raise _corrupt(head.number, "its head has the wrong key")
            yield head


def read_body(reader: SnapshotReader, head: Head) -> bytes:
    """Return a segment's body. Raises SnapshotError if it is missing or corrupt."""
    return _read_part(reader, BODY, head.number, head.body_crc)


def read_columns(reader: SnapshotReader, head: Head) -> bytes:
    """Return a segment's columns. Raises SnapshotError if they are missing or corrupt."""
    return _read_part(reader, COLUMNS, head.number, head.columns_crc)


def _read_part(reader: SnapshotReader, part: bytes, number: int, crc: int) -> bytes:
    data = reader.get(key_of(part, number))
    if data is None or zlib.crc32(data) != crc:
        raise _corrupt(number, "a part is missing" if data is None else "checksum mismatch")
    return data


def live_records(head: Head, body: bytes) -> list[tuple[bytes, bytes]]:
    """Return the name and stored value of each record that has not been removed, in the order of `live_slots`."""
    if len(body) < 4 * (head.slots + 1):
        raise _corrupt(head.number, "its body is truncated")
    bounds = list(pairwise(struct.unpack_from(f">{head.slots + 1}I", body)))
    return [_split(body[slice(*bounds[slot])]) for slot in head.live_slots]


def read_record(reader: SnapshotReader, locator: int) -> tuple[bytes, bytes]:
    """Return one record's name and stored value. Raises SnapshotError if it is missing or corrupt."""
    number, slot = divmod(locator, SLOTS)
    key = key_of(BODY, number)
    bounds = reader.get(key, 4 * slot, 4 * slot + _BOUNDS.size)
    if bounds is None or len(bounds) != _BOUNDS.size:
        raise _corrupt(number, f"record {slot} is missing")
    name, stored = _split(reader.get(key, *_BOUNDS.unpack(bounds)) or b"")
    if record_hash(name, data_of(stored)) != hash_of(stored):
        raise _corrupt(number, f"hash mismatch in record {slot}")
    return name, stored


def _split(entry: bytes) -> tuple[bytes, bytes]:
    end = 2 + int.from_bytes(entry[:2], "big")
    return entry[2:end], entry[end:]


def _corrupt(number: int, problem: str) -> SnapshotError:
    return SnapshotError(f"segment {number} of the snapshot is corrupt: {problem}")
