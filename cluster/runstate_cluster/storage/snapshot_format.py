"""The on-disk snapshot format: one key-value pair per loose record, plus one for the metadata.

A loose record's key is its name (`runstate_statemachine.store.snapshot.record_name`). Its value is its hash followed by
its content. Updating the digest for a changed record therefore takes one hash, since the old hash is read from disk.
The hash also reveals corrupt records. From format 2, most finished records are in segments (`segments.format`).
"""

import zlib

import msgspec

from runstate_cluster.wal.records import WalIdentity
from runstate_statemachine.store.snapshot import HASH_BYTES, SnapshotValues, record_hash

META_KEY = b"\x00meta"
FIRST_NAME = b"\x01"  # sorts after META_KEY and the segments, and before every record name

_MAGIC = b"runstate image\n"
_encode = msgspec.msgpack.Encoder().encode


class SnapshotError(Exception):
    """The snapshot cannot be read, trusted or written, and the node must not continue with it."""


class NewerSnapshotError(SnapshotError):
    """The snapshot is intact, but a later release wrote it."""


class SnapshotMeta(msgspec.Struct, frozen=True, array_like=True):
    """The metadata of a snapshot.

    Attributes:
        owner: The identity of the WAL that it belongs to.
        index: Index of the last entry that it includes.
        term: Term of that entry.
        content: Digest of all records.
        records: Number of records.
        values: The state machine's state outside its tables.
    """

    owner: WalIdentity
    index: int
    term: int
    content: bytes
    records: int
    values: SnapshotValues


_meta_decoder = msgspec.msgpack.Decoder(SnapshotMeta)


def encode_meta(meta: SnapshotMeta) -> bytes:
    content = _MAGIC + _encode(meta)
    return zlib.crc32(content).to_bytes(4, "big") + content


def decode_meta(data: bytes) -> SnapshotMeta:
    """Decode the output of `encode_meta`. Raises SnapshotError for anything else."""
    content = data[4:]
    if zlib.crc32(content).to_bytes(4, "big") != data[:4]:
        raise SnapshotError("the snapshot metadata is corrupt: checksum mismatch")
    if not content.startswith(_MAGIC):
        raise SnapshotError("the data is not a runstate snapshot")
    try:
        return _meta_decoder.decode(content[len(_MAGIC) :])
    except msgspec.DecodeError as error:
        raise SnapshotError(
            f"failed to decode the snapshot metadata ({error}): start the release that wrote it"
        ) from error


def seal(name: bytes, data: bytes) -> tuple[bytes, bytes]:
    """Return a record's hash and its stored value (the hash followed by the content)."""
    hashed = record_hash(name, data)
    return hashed, hashed + data


def hash_of(stored: bytes) -> bytes:
    """Return the hash part of a stored value."""
    return stored[:HASH_BYTES]


def data_of(stored: bytes) -> bytes:
    """Return the content part of a stored value."""
    return stored[HASH_BYTES:]
