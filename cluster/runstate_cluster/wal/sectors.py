"""The on-disk layout of WAL records: whole 512-byte sectors, each with its own checksum.

A sector is `checksum | owner | sequence | place | content`. `sequence` numbers the records without gaps, and `place`
numbers the sectors of a record. A synced sector is never overwritten while its record is live, and at most one record
is unsynced. After a crash, each sector after the last complete record is therefore one of:

- zeros, from preallocation;
- a valid sector with a lower sequence number, in a recycled segment;
- a valid sector of the record being written (a torn write), which was never acknowledged.

Anything else is corruption of a record that may have been acknowledged, and must never be treated as a torn write. The
distinction assumes that the disk writes each 512-byte sector atomically.

The last sector of a segment is reserved for an end marker, written once the next segment has a durable record. It
reveals a final segment that is missing or has lost its first record.
"""

import struct
import zlib
from typing import NamedTuple

SECTOR_BYTES = 512

_CHECKSUM = struct.Struct(">I")
_HEADER = struct.Struct(">IQI")  # owner, sequence, place
_LENGTH = struct.Struct(">I")  # the record's length, stored before its content
_END = (1 << 32) - 1  # the `place` of an end marker
_HEAD_BYTES = _CHECKSUM.size + _HEADER.size
CONTENT_BYTES = SECTOR_BYTES - _HEAD_BYTES
_ZERO = bytes(SECTOR_BYTES)


class CorruptionError(Exception):
    """The data is neither a valid record nor the result of a torn write."""


class Sector(NamedTuple):
    owner: int
    sequence: int
    place: int
    content: bytes


def encode(owner: int, sequence: int, record: bytes) -> bytes:
    """Encode a record as sectors."""
    data = _LENGTH.pack(len(record)) + record
    data += bytes(-len(data) % CONTENT_BYTES)
    sectors = []
    for place in range(len(data) // CONTENT_BYTES):
        start = place * CONTENT_BYTES
        rest = _HEADER.pack(owner, sequence, place) + data[start : start + CONTENT_BYTES]
        sectors.append(_CHECKSUM.pack(zlib.crc32(rest)))
        sectors.append(rest)
    return b"".join(sectors)


def end_marker(owner: int, sequence: int) -> bytes:
    """Return the sector that states that record `sequence` is durable in the next segment."""
    rest = _HEADER.pack(owner, sequence, _END) + bytes(CONTENT_BYTES)
    return _CHECKSUM.pack(zlib.crc32(rest)) + rest


def has_end_marker(data: bytes, owner: int, sequence: int) -> bool:
    """Return whether the segment ends with the marker for record `sequence`."""
    return data[-SECTOR_BYTES:] == end_marker(owner, sequence)


def size_of(record_bytes: int) -> int:
    """Return the size on disk of a record of `record_bytes` bytes."""
    return -(-(_LENGTH.size + record_bytes) // CONTENT_BYTES) * SECTOR_BYTES


def decode(sector: bytes) -> Sector | None:
    """Decode a sector, or return None if it is all zeros. Raises CorruptionError on a checksum mismatch."""
    if sector == _ZERO:
        return None
    if _CHECKSUM.unpack_from(sector)[0] != zlib.crc32(sector[_CHECKSUM.size :]) or len(sector) != SECTOR_BYTES:
        raise CorruptionError("sector checksum mismatch")
    owner, sequence, place = _HEADER.unpack_from(sector, _CHECKSUM.size)
    return Sector(owner, sequence, place, sector[_HEAD_BYTES:])


def sector_at(data: bytes, offset: int) -> Sector | None:
    """Return the sector at `offset`, or None if it is all zeros, corrupt or incomplete."""
    try:
        return decode(data[offset : offset + SECTOR_BYTES])
    except CorruptionError, struct.error:
        return None


def size_at(data: bytes, offset: int) -> int:
    """Return the size on disk of the record whose valid first sector is at `offset`."""
    return size_of(*_LENGTH.unpack_from(data, offset + _HEAD_BYTES))


def record_at(data: bytes, offset: int, owner: int, sequence: int) -> bytes | None:
    """Return the record with this owner and sequence number at `offset`, or None if it is absent or incomplete."""
    first = sector_at(data, offset)
    if first is None or first[:3] != (owner, sequence, 0):
        return None
    (length,) = _LENGTH.unpack_from(first.content)
    end = offset + size_of(length)
    if end > len(data):
        return None
    contents = [first.content]
    for place, start in enumerate(range(offset + SECTOR_BYTES, end, SECTOR_BYTES), 1):
        sector = sector_at(data, start)
        if sector is None or sector[:3] != (owner, sequence, place):
            return None
        contents.append(sector.content)
    return b"".join(contents)[_LENGTH.size : _LENGTH.size + length]


def torn_write_bytes(data: bytes, offset: int, owner: int, sequence: int) -> int:
    """Return the length of the torn write of record `sequence` at `offset`, where no complete record starts.

    The end marker is not counted. The first record of a segment may have a new owner, because the WAL was created or
    got a new cluster ID there. Raises CorruptionError if a crash cannot explain the rest of the segment.
    """
    reach = 0
    end_of_data = len(data) - SECTOR_BYTES if has_end_marker(data, owner, sequence) else len(data)
    for start in range(offset, end_of_data, SECTOR_BYTES):
        sector = decode(data[start : start + SECTOR_BYTES])
        if sector is None:
            continue
        if sector.owner != owner and (offset or sector.sequence != sequence):
            raise CorruptionError("found a record of another WAL")
        if sector.sequence < sequence:
            continue
        if sector.sequence > sequence:
            raise CorruptionError(f"found record {sector.sequence}, but record {sequence} is missing")
        if sector.place * SECTOR_BYTES != start - offset:
            raise CorruptionError(f"a sector of record {sequence} is misplaced")
        reach = start - offset + SECTOR_BYTES
    return reach
