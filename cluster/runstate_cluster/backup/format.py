"""The file of a backup: the records of one image, behind a line that says what it is, every byte under a checksum.

The first line is JSON, for people and `jq`. Then come frames: the length of the body, a digest, and the body, which is
some records, compressed. Each digest covers the one before it, the first one that line; so nothing can be changed, left
out, cut off or put elsewhere unseen. A frame without a body is the end.

The same bytes go over the wire and lie on the disk. Pure functions of bytes and streams: who reads whom is not known
here. All bounds are checked before memory is taken, for a file may be anybody's.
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
FRAME_BYTES_MAX = 8 << 20  # a record has at most some MiB, and a chunk ends with the one that fills it
HEADER_BYTES_MAX = 64 << 10
DIGEST_BYTES = 16

_HEADER_PREFIX = b'{"runstateBackup":'
_encode = msgspec.msgpack.Encoder().encode
_records = msgspec.msgpack.Decoder(list[tuple[bytes, bytes]])


class Source(Protocol):
    """As files have it: what comes, at most so many bytes, and nothing at the end."""

    def read(self, count: int, /) -> bytes: ...
    def readline(self, limit: int, /) -> bytes: ...


class Sink(Protocol):
    def write(self, data: bytes, /) -> object: ...


class BackupError(Exception):
    """The backup cannot be made or used. The message says what is wrong."""


class BackupHeader(msgspec.Struct, frozen=True, rename="camel"):
    """What a backup is of. index, term: the log entry that it ends with; everything up to there is in it. taken_at: by
    the cluster's time. content, records: digest and number of its records. The rest are the machine's own values;
    machine_index is below index where the last entries were none for the machine.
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
    """content: of all records. index, term: of the log entry behind which they were so. now_ms: the wall time."""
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
    """Makes the bytes of one backup, in order: `begin`, `add` as often as there are records, `end`."""

    def __init__(self, head: BackupHeader) -> None:
        self._head = head
        self._digest = b""
        self._content = ContentDigest()

    def begin(self) -> bytes:
        line = msgspec.json.encode(self._head) + b"\n"
        self._digest = _digest(b"", line)
        return line

    def add(self, records: list[tuple[bytes, bytes]]) -> bytes:
        """records: as an image stores them. Raises BackupError for one that the disk has damaged."""
        for name, stored in records:
            if record_hash(name, data_of(stored)) != hash_of(stored):
                raise BackupError(f"record {name[:80]!r} is damaged on the disk of this node")
            self._content.add(hash_of(stored))
        return self._frame(zlib.compress(_encode(records), 1))

    def end(self) -> bytes:
        """Raises BackupError when these were not the records of that image."""
        if (self._content.digest.hex(), self._content.records) != (self._head.content, self._head.records):
            raise BackupError("the image on the disk of this node has not the records that were written")
        return self._frame(b"")

    def _frame(self, body: bytes) -> bytes:
        self._digest = _digest(self._digest, body)
        return len(body).to_bytes(4, "big") + self._digest + body


class Reader:
    """Reads one backup and checks every byte of it. source: read from its beginning to its end, once.

    sink: gets every byte that was found right. sizes: bytes of records, by table. Raises BackupError at the first
    thing that is wrong.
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
        """(name, content) of every record. The last one has come only when the iteration has ended without an error."""
        content = ContentDigest()
        for records in self._chunks():
            for name, stored in records:
                content.add(record_hash(name, data_of(stored)))
                self.tables[name.partition(b"\x00")[0].decode(errors="replace")] += 1
                yield name, data_of(stored)
        head = self.head
        if (content.digest.hex(), content.records) != (head.content, head.records):
            raise BackupError(f"it has {content.records} records, and not the {head.records} that were written")

    def _chunks(self) -> Iterable[list[tuple[bytes, bytes]]]:
        while body := self._body():
            inflating = zlib.decompressobj()
            try:
                data = inflating.decompress(body, FRAME_BYTES_MAX)
                if inflating.unconsumed_tail or not inflating.eof:
                    raise self._damaged("a part is larger than any that was written")
                yield _records.decode(data)
            except (zlib.error, msgspec.DecodeError) as error:
                raise self._damaged(f"a part cannot be read: {error}") from error
        if self._source.read(1):
            raise self._damaged("there is more behind its end")

    def _body(self) -> bytes:
        """Of the next frame; empty at the end."""
        start = self._read_exactly(4 + DIGEST_BYTES)
        length = int.from_bytes(start[:4], "big")
        if length > FRAME_BYTES_MAX:
            raise self._damaged("a part says that it is larger than any is")
        body = self._read_exactly(length)
        self._digest = _digest(self._digest, body)
        if self._digest != start[4:]:
            raise self._damaged("a checksum does not match")
        self._copy_to_sink(start + body)
        self.bytes += len(start) + length
        return body

    def _read_exactly(self, count: int) -> bytes:
        data = b""
        while len(data) < count:
            more = self._source.read(count - len(data))
            if not more:
                raise BackupError(f"it is cut off after {self.bytes + len(data)} bytes: its end is missing")
            data += more
        return data

    def _copy_to_sink(self, data: bytes) -> None:
        if self._sink is not None:
            self._sink.write(data)

    def _damaged(self, what: str) -> BackupError:
        return BackupError(f"it is damaged behind byte {self.bytes}: {what}")


def _read_header(line: bytes) -> BackupHeader:
    if not line:
        raise BackupError("it is empty")
    if not line.startswith(_HEADER_PREFIX):
        raise BackupError("it is no backup of a runstate cluster")
    if not line.endswith(b"\n"):
        raise BackupError("it is cut off in its first line")
    try:
        version = msgspec.json.decode(line, type=dict[str, object])["runstateBackup"]
        if version != FORMAT:
            raise BackupError(f"it has format {version}, this release reads {FORMAT}: use a newer release")
        head = msgspec.json.decode(line, type=BackupHeader)
        check_values(head.values)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise BackupError(f"its first line is damaged: {error}") from error
    except SnapshotStateError as error:
        raise BackupError(str(error)) from error
    return head


def _digest(before: bytes, data: bytes) -> bytes:
    digest = blake2b(before, digest_size=DIGEST_BYTES)
    digest.update(data)
    return digest.digest()
