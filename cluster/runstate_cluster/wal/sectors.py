"""How a record of the journal lies on the disk: in whole sectors, each with a checksum of its own.

A sector is `checksum | owner | sequence | place | content`. The records of a journal are numbered without a gap
(sequence), a record's sectors by their place in it. A sector that was synced is never written again while its record
counts, and only one record at a time is not synced yet. So after a crash each sector behind the last whole record is
one of these: zero, as its file was made; old, a whole sector of a record of a lower sequence, where a file is used
again; a whole sector of the record that was being written, which nobody was told of. Anything else is damage: of a
record that was promised. A reader tells the two apart as long as the disk writes a sector of 512 bytes whole or not at
all, which every disk does that can be bought.

The last sector of a file is kept for its end: it says, once the record `sequence` is durable in the next file, that it
is. So a last file that is missing, or lost what it began with, is missed.

It must never take damage for a write that was cut off.
"""

import struct
import zlib
from typing import NamedTuple

SECTOR_BYTES = 512

_CHECKSUM = struct.Struct(">I")
_HEADER = struct.Struct(">IQI")  # owner, sequence, place
_LENGTH = struct.Struct(">I")  # of a record, before its content
_END = (1 << 32) - 1  # in place of a place
_HEAD_BYTES = _CHECKSUM.size + _HEADER.size
CONTENT_BYTES = SECTOR_BYTES - _HEAD_BYTES
_ZERO = bytes(SECTOR_BYTES)


class CorruptionError(Exception):
    """What stands there is neither whole nor what a write that was cut off leaves."""


class Sector(NamedTuple):
    owner: int
    sequence: int
    place: int
    content: bytes


def encode(owner: int, sequence: int, record: bytes) -> bytes:
    """The sectors of a record."""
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
    """The last sector of a file behind which, in the next one, the record `sequence` is durable."""
    rest = _HEADER.pack(owner, sequence, _END) + bytes(CONTENT_BYTES)
    return _CHECKSUM.pack(zlib.crc32(rest)) + rest


def has_end_marker(data: bytes, owner: int, sequence: int) -> bool:
    """Whether the record of that sequence is known to be in the next file."""
    return data[-SECTOR_BYTES:] == end_marker(owner, sequence)


def size_of(record_bytes: int) -> int:
    """The bytes that a record of so many bytes takes on disk."""
    return -(-(_LENGTH.size + record_bytes) // CONTENT_BYTES) * SECTOR_BYTES


def decode(sector: bytes) -> Sector | None:
    """The sector; None when it is zero. Raises Damaged when its checksum does not match."""
    if _CHECKSUM.unpack_from(sector)[0] != zlib.crc32(sector[_CHECKSUM.size :]) or len(sector) != SECTOR_BYTES:
        if sector == _ZERO:
            return None
        raise CorruptionError("the checksum of a sector does not match")
    owner, sequence, place = _HEADER.unpack_from(sector, _CHECKSUM.size)
    return Sector(owner, sequence, place, sector[_HEAD_BYTES:])


def sector_at(data: bytes, offset: int) -> Sector | None:
    """The sector at this offset; None when it is zero, damaged or not all there."""
    try:
        return decode(data[offset : offset + SECTOR_BYTES])
    except (CorruptionError, struct.error):
        return None


def size_at(data: bytes, offset: int) -> int:
    """The bytes on disk of the record of which the first sector is at this offset and whole."""
    return size_of(*_LENGTH.unpack_from(data, offset + _HEAD_BYTES))


def record_at(data: bytes, offset: int, owner: int, sequence: int) -> bytes | None:
    """The record of that owner and sequence which begins at this offset; None when it does not stand there whole."""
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
    """How far behind offset, where no whole record begins, a write of the record `sequence` that was cut off reaches.

    The end of the file is no part of it. The first record of a file may be of an owner that is new: there the journal
    begins, or becomes another cluster's.
    Raises Damaged when that is not all that can be behind the last record.
    """
    reach = 0
    end_of_data = len(data) - SECTOR_BYTES if has_end_marker(data, owner, sequence) else len(data)
    for start in range(offset, end_of_data, SECTOR_BYTES):
        sector = decode(data[start : start + SECTOR_BYTES])
        if sector is None:
            continue
        if sector.owner != owner and (offset or sector.sequence != sequence):
            raise CorruptionError("another journal's record stands there")
        if sector.sequence < sequence:
            continue
        if sector.sequence > sequence:
            raise CorruptionError(f"record {sector.sequence} stands there, but not record {sequence} before it")
        if sector.place * SECTOR_BYTES != start - offset:
            raise CorruptionError(f"a piece of record {sequence} stands where it does not belong")
        reach = start - offset + SECTOR_BYTES
    return reach
