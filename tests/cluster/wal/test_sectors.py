"""WAL sectors: round trips, and rejection of altered data."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runstate_cluster.wal import sectors as wal_sectors
from runstate_cluster.wal.sectors import CONTENT_BYTES, SECTOR_BYTES, CorruptionError


@given(
    record=st.one_of(st.binary(max_size=2000), st.sampled_from([bytes(CONTENT_BYTES * n - 4) for n in (1, 2)])),
    owner=st.integers(0, 2**32 - 1),
    sequence=st.integers(1, 2**64 - 1),
    before=st.integers(0, 3),
)
def test_record_round_trips(record: bytes, owner: int, sequence: int, before: int) -> None:
    offset = before * SECTOR_BYTES
    sectors = wal_sectors.encode(owner, sequence, record)
    assert len(sectors) == wal_sectors.size_of(len(record))
    data = bytes(offset) + sectors
    assert wal_sectors.record_at(data, offset, owner, sequence) == record
    assert wal_sectors.size_at(data, offset) == len(sectors)
    assert wal_sectors.record_at(data, offset, owner, sequence - 1) is None
    assert wal_sectors.record_at(data, offset, owner ^ 1, sequence) is None
    assert wal_sectors.record_at(data[:-1], offset, owner, sequence) is None
    assert wal_sectors.record_at(data, offset + SECTOR_BYTES, owner, sequence) is None


def test_only_sectors_of_the_next_record_count_as_a_torn_write() -> None:
    old, new = wal_sectors.encode(1, 4, bytes(1500)), wal_sectors.encode(1, 9, bytes(1500))
    assert wal_sectors.torn_write_bytes(bytes(5 * SECTOR_BYTES), 0, 1, 9) == 0
    assert wal_sectors.torn_write_bytes(old, 0, 1, 9) == 0
    assert wal_sectors.torn_write_bytes(new[:SECTOR_BYTES] + old[SECTOR_BYTES:], 0, 1, 9) == SECTOR_BYTES
    assert wal_sectors.torn_write_bytes(bytes(SECTOR_BYTES) + new[SECTOR_BYTES:], 0, 1, 9) == len(new)


def test_first_record_of_a_file_may_have_a_new_owner() -> None:
    """This applies only to the expected record at the start of a file."""
    piece = bytes(SECTOR_BYTES) + wal_sectors.encode(2, 9, bytes(1500))[SECTOR_BYTES:]
    assert wal_sectors.torn_write_bytes(piece, 0, 1, 9) == len(piece)
    with pytest.raises(CorruptionError, match="a record of another WAL"):
        wal_sectors.torn_write_bytes(piece, 0, 1, 8)
    with pytest.raises(CorruptionError, match="a record of another WAL"):
        wal_sectors.torn_write_bytes(bytes(SECTOR_BYTES) + piece, SECTOR_BYTES, 1, 9)


@pytest.mark.parametrize(
    ("said", "data"),
    [
        ("found record 10, but record 9 is missing", wal_sectors.encode(1, 10, b"")),
        ("is misplaced", bytes(SECTOR_BYTES) + wal_sectors.encode(1, 9, b"")),
        ("a record of another WAL", wal_sectors.encode(2, 3, b"")),
        ("checksum mismatch", b"\1" * SECTOR_BYTES),
        ("checksum mismatch", wal_sectors.encode(1, 9, b"")[:-1]),
    ],
)
def test_unexpected_sectors_are_corruption(said: str, data: bytes) -> None:
    with pytest.raises(CorruptionError, match=said):
        wal_sectors.torn_write_bytes(data, 0, 1, 9)
