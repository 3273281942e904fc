"""The backup file format: a header line followed by the records of one snapshot, with every byte checksummed.

The header is one line of JSON, readable with `jq`. Each following frame has a length, a digest and a body of compressed
records. Each digest covers the previous one, and the first covers the header, so any change, omission, truncation or
reordering is detected. A frame with an empty body ends the file.

The same bytes are sent over HTTP and stored on disk. A backup is untrusted input, so sizes are checked before memory is
allocated.
"""

import zlib
from collections import Counter
from collections.abc import Iterable, Iterator
from hashlib import blake2b
from typing import Protocol

import msgspec

from runstate_cluster.storage.snapshot_format import data_of, hash_of
from runstate_statemachine.schema.types import time_text
from runstate_statemachine.store.snapshot import (
    ContentDigest,
    SnapshotStateError,
    SnapshotValues,
    check_values,
    record_hash,
)

FORMAT = 1
FRAME_BYTES_MAX = 8 << 20  # a chunk can exceed its target size by one record of a few MiB
HEADER_BYTES_MAX = 64 << 10
DIGEST_BYTES = 16

_HEADER_PREFIX = b'{"runstateBackup":'
_encode = msgspec.msgpack.Encoder().encode
_records = msgspec.msgpack.Decoder(list[tuple[bytes, bytes]])


class Source(Protocol):
    """A binary file-like object. Reads may be short, and return no bytes at the end."""

    def read(self, count: int, /) -> bytes: ...
    def readline(self, limit: int, /) -> bytes: ...


class Sink(Protocol):
    def write(self, data: bytes, /) -> object: ...


class BackupError(Exception):
    """A backup cannot be created or used. The message gives the cause."""


class BackupHeader(msgspec.Struct, frozen=True, rename="camel"):
    """The first line of a backup.

    Attributes:
        runstate_backup: The version of the backup format.
        index: Index of the last log entry that the backup includes.
        term: Term of that entry.
        taken_at: The cluster's wall time when the backup was taken.
        records: Number of records.
        content: Digest of all records.
        image_format: The version of the snapshot format.
        machine_index: The last entry that the state machine applied. It is below `index` if the log ends with entries
            that are not for the state machine, such as no-ops.

    The other fields, except `node`, are the state machine's `Values`.
    """

    runstate_backup: int
    cluster_id: str
    node: str
    index: int
    term: int
    taken_at: str
    records: int
    content: str
    image_format: int
    feature_level: int
    lease_now_ms: int
    wall_now_ms: int
    machine_index: int
    chain: str

    @property
    def values(self) -> SnapshotValues:
        return SnapshotValues(
            self.image_format,
            self.feature_level,
            self.cluster_id,
            self.machine_index,
            self.lease_now_ms,
            self.wall_now_ms,
            bytes.fromhex(self.chain),
        )


def make_header(
    values: SnapshotValues, content: ContentDigest, index: int, term: int, node_id: str, now_ms: int
) -> BackupHeader:
    """Build the header for the state at the entry `index`. `content` covers all records, and `now_ms` is wall time."""
    return BackupHeader(
        FORMAT,
        values.cluster_id,
        node_id,
        index,
        term,
        time_text(now_ms),
        content.records,
        content.digest.hex(),
        values.format,
        values.feature_level,
        values.lease_now_ms,
        values.wall_now_ms,
        values.index,
        values.chain.hex(),
    )


class Writer:
    """Encodes one backup. Call `begin`, then `add` for each batch of records, then `end`."""

    def __init__(self, header: BackupHeader) -> None:
        self._head = header
        self._digest = b""
        self._content = ContentDigest()

    def begin(self) -> bytes:
        line = msgspec.json.encode(self._head) + b"\n"
        self._digest = _digest(b"", line)
        return line

    def add(self, records: list[tuple[bytes, bytes]]) -> bytes:
        """Encode a batch of records in their stored form. Raises BackupError if one is corrupt."""
        for name, stored in records:
            if record_hash(name, data_of(stored)) != hash_of(stored):
                raise BackupError(f"record {name[:80]!r} is corrupt in this node's snapshot")
            self._content.add(hash_of(stored))
        return self._frame(zlib.compress(_encode(records), 1))

    def end(self) -> bytes:
        """Encode the final frame. Raises BackupError if the records do not match the header's digest."""
        if (self._content.digest.hex(), self._content.records) != (self._head.content, self._head.records):
            raise BackupError("this node's snapshot is corrupt: its records do not match its digest")
        return self._frame(b"")

    def _frame(self, body: bytes) -> bytes:
        self._digest = _digest(self._digest, body)
        return len(body).to_bytes(4, "big") + self._digest + body


class Reader:
    """Reads and verifies one backup. Raises BackupError at the first problem.

    Args:
        source: Read once, from start to end.
        sink: Receives a copy of the verified bytes.

    Attributes:
        bytes: Number of bytes read so far.
        tables: Number of records read so far, by table.
    """

    def __init__(self, source: Source, sink: Sink | None = None) -> None:
        self._source = source
        self._sink = sink
        line = source.readline(HEADER_BYTES_MAX)
        self.head = _read_header(line)
        self._digest = _digest(b"", line)
        self._copy_to_sink(line)
        self.bytes = len(line)
        self.tables: Counter[str] = Counter()

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield each record's name and content. The backup is complete only if the iteration ends without an error."""
        content = ContentDigest()
        for records in self._chunks():
            for name, stored in records:
                content.add(record_hash(name, data_of(stored)))
                self.tables[name.partition(b"\x00")[0].decode(errors="replace")] += 1
                yield name, data_of(stored)
        header = self.head
        if (content.digest.hex(), content.records) != (header.content, header.records):
            raise BackupError(
                f"the backup's {content.records} records do not match the digest of the {header.records} written"
            )

    def _chunks(self) -> Iterable[list[tuple[bytes, bytes]]]:
        while body := self._body():
            inflating = zlib.decompressobj()
            try:
                data = inflating.decompress(body, FRAME_BYTES_MAX)
                if inflating.unconsumed_tail or not inflating.eof:
                    raise self._damaged("a frame decompresses to more than the maximum size")
                yield _records.decode(data)
            except (zlib.error, msgspec.DecodeError) as error:
                raise self._damaged(f"failed to decode a frame: {error}") from error
        if self._source.read(1):
            raise self._damaged("unexpected data after the final frame")

    def _body(self) -> bytes:
        """Return the body of the next frame, which is empty for the final frame."""
        start = self._read_exactly(4 + DIGEST_BYTES)
        length = int.from_bytes(start[:4], "big")
        if length > FRAME_BYTES_MAX:
            raise self._damaged("a frame exceeds the maximum size")
        body = self._read_exactly(length)
        self._digest = _digest(self._digest, body)
        if self._digest != start[4:]:
            raise self._damaged("checksum mismatch")
        self._copy_to_sink(start + body)
        self.bytes += len(start) + length
        return body

    def _read_exactly(self, count: int) -> bytes:
        data = b""
        while len(data) < count:
            more = self._source.read(count - len(data))
            if not more:
                raise BackupError(f"the backup is truncated after {self.bytes + len(data)} bytes")
            data += more
        return data

    def _copy_to_sink(self, data: bytes) -> None:
        if self._sink is not None:
            self._sink.write(data)

    def _damaged(self, what: str) -> BackupError:
        return BackupError(f"the backup is corrupt after byte {self.bytes}: {what}")


def _read_header(line: bytes) -> BackupHeader:
    if not line:
        raise BackupError("the backup is empty")
    if not line.startswith(_HEADER_PREFIX):
        raise BackupError(
            "the data is not a runstate backup; if a node wrote it through a backup_filter, reverse that first, for "
            "example with `age --decrypt`, and pass the result on standard input as `-`"
        )
    if not line.endswith(b"\n"):
        raise BackupError("the backup is truncated in its header")
    try:
        version = msgspec.json.decode(line, type=dict[str, object])["runstateBackup"]
        if version != FORMAT:
            raise BackupError(f"the backup has format {version}, but this release reads {FORMAT}: use a newer release")
        header = msgspec.json.decode(line, type=BackupHeader)
        check_values(header.values)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise BackupError(f"the backup header is corrupt: {error}") from error
    except SnapshotStateError as error:
        raise BackupError(str(error)) from error
    return header


def _digest(before: bytes, data: bytes) -> bytes:
    digest = blake2b(before, digest_size=DIGEST_BYTES)
    digest.update(data)
    return digest.digest()
