"""Snapshot metadata and stored records: round trips and corruption detection."""

from __future__ import annotations

import pytest

from runstate_cluster.storage.snapshot_format import (
    SnapshotError,
    SnapshotMeta,
    data_of,
    decode_meta,
    encode_meta,
    hash_of,
    seal,
)
from runstate_statemachine.store.snapshot import HASH_BYTES, SnapshotValues, record_hash
from tests.cluster.support.snapshots import OWNER

META = SnapshotMeta(OWNER, 70, 3, bytes(16), 5, SnapshotValues(1, 1, "cls_test", 69, 10, 20, bytes(32)))


def test_metadata_round_trips() -> None:
    assert decode_meta(encode_meta(META)) == META


@pytest.mark.parametrize("place", [0, 3, 10, 40, -1])
def test_rejects_corrupt_metadata(place: int) -> None:
    data = bytearray(encode_meta(META))
    data[place] ^= 1
    with pytest.raises(SnapshotError, match="is corrupt"):
        decode_meta(bytes(data))


def test_rejects_metadata_of_another_format() -> None:
    import zlib

    for content, said in (
        (b"something else", "not a runstate snapshot"),
        (b"runstate image\n\x90", "failed to decode"),
    ):
        with pytest.raises(SnapshotError, match=said):
            decode_meta(zlib.crc32(content).to_bytes(4, "big") + content)


def test_record_is_stored_after_its_hash() -> None:
    hashed, stored = seal(b"name", b"data")
    assert hashed == record_hash(b"name", b"data") == hash_of(stored)
    assert data_of(stored) == b"data"
    assert len(stored) == HASH_BYTES + 4
