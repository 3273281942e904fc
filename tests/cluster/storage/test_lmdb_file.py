"""The LMDB snapshot file: durability, sync flags and corruption errors."""

from __future__ import annotations

import os
import random
import resource
import shutil
import struct
from pathlib import Path
from types import SimpleNamespace

import lmdb
import pytest
from lmdb.verify import verify

from runstate_cluster.storage import lmdb_file
from runstate_cluster.storage.lmdb_file import DATA_FILE, LmdbFile, choose_map_bytes
from runstate_cluster.storage.snapshot_format import META_KEY, SnapshotError


def fill(file: LmdbFile, count: int = 400, size: int = 300) -> None:
    with file.transaction() as transaction:
        transaction.replace(META_KEY, b"about it")
        for number in range(count):
            assert transaction.replace(b"t\x00%05d" % number, b"v" * size) is None


def test_committed_transaction_survives_reopening(tmp_path: Path) -> None:
    file = LmdbFile(str(tmp_path))
    fill(file)
    with file.transaction() as transaction:
        assert transaction.replace(b"t\x0000007", b"new") == b"v" * 300
        assert transaction.pop(b"t\x0000008") == b"v" * 300
        assert transaction.pop(b"t\x0000008") is None
    file.close()
    file = LmdbFile(str(tmp_path))
    snapshot = file.reader()
    records = dict(snapshot.after(None, 1 << 30))
    assert snapshot.meta() == b"about it"
    assert META_KEY not in records
    assert len(records) == 399
    assert records[b"t\x0000007"] == b"new"
    snapshot.close()
    file.close()


def test_failed_transaction_is_rolled_back(tmp_path: Path) -> None:
    file = LmdbFile(str(tmp_path))

    def fail() -> None:
        with file.transaction() as transaction:
            transaction.replace(b"t\x00a", b"v")
            raise KeyError

    with pytest.raises(KeyError):
        fail()
    snapshot = file.reader()
    assert snapshot.after(None, 1000) == []
    assert snapshot.meta() is None
    snapshot.close()
    file.close()


def test_temporary_file_is_durable_after_a_flush(tmp_path: Path) -> None:
    draft = LmdbFile(str(tmp_path), draft=True)
    fill(draft)
    draft.flush()
    draft.close()
    file = LmdbFile(str(tmp_path))
    snapshot = file.reader()
    assert len(snapshot.after(None, 1 << 30)) == 400
    snapshot.close()
    file.close()


def test_rejects_unsafe_sync_flags(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real = lmdb.open
    monkeypatch.setattr(lmdb, "open", lambda path, **options: real(path, **{**options, "metasync": False}))
    with pytest.raises(SnapshotError, match="could lose writes"):
        LmdbFile(str(tmp_path))


@pytest.mark.parametrize(
    ("disk_gib", "file_gib", "address_space_gib", "limited", "map_gib"),
    [
        (10, 0, 1 << 17, False, 64),
        (1999, 0, 1 << 17, False, 2000),
        (1 << 20, 0, 1 << 17, False, 4096),
        (1999, 0, 512, False, 64),
        (1999, 0, 1 << 17, True, 64),
        (1999, 60, 1 << 17, True, 120),
    ],
)
def test_the_map_covers_the_disk_where_address_space_is_plentiful(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    disk_gib: int,
    file_gib: int,
    address_space_gib: int,
    limited: bool,
    map_gib: int,
) -> None:
    (tmp_path / DATA_FILE).touch()
    monkeypatch.setattr(os.path, "getsize", lambda path: file_gib << 30)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(total=disk_gib << 30))
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (1 << 50 if limited else resource.RLIM_INFINITY,) * 2)
    monkeypatch.setattr(lmdb_file, "_has_address_space", lambda size: size <= address_space_gib << 30)
    assert choose_map_bytes(str(tmp_path)) == map_gib << 30


def test_a_full_map_is_enlarged_when_the_file_is_opened_again(tmp_path: Path) -> None:
    file = LmdbFile(str(tmp_path), map_size_bytes=64 << 10)
    fill(file, 10)
    with pytest.raises(SnapshotError, match=r"maximum size.*Restart the node"), file.transaction() as transaction:
        transaction.replace(b"t\x0000007", bytes(1 << 20))
    file.close()
    file = LmdbFile(str(tmp_path))
    with file.transaction() as transaction:
        assert transaction.replace(b"t\x0000007", bytes(1 << 20)) == b"v" * 300
    file.close()


def test_a_leaked_page_is_accepted(tmp_path: Path) -> None:
    file = LmdbFile(str(tmp_path))
    fill(file)
    file.close()
    data, magic = bytearray((tmp_path / DATA_FILE).read_bytes()), struct.pack("=I", 0xBEEFC0DE)
    first, newest = data.index(magic), data.index(magic, data.index(magic) + 1)  # the two meta pages
    last_page_at = newest + 120
    struct.pack_into("=Q", data, last_page_at, struct.unpack_from("=Q", data, last_page_at)[0] + 1)
    (tmp_path / DATA_FILE).write_bytes(data + bytes(newest - first))
    assert len(verify(str(tmp_path))) == 1  # type: ignore[no-untyped-call]
    LmdbFile(str(tmp_path)).close()


@pytest.mark.parametrize("cut", [0.3, 0.8])
def test_rejects_a_truncated_file(tmp_path: Path, cut: float) -> None:
    file = LmdbFile(str(tmp_path))
    fill(file)
    file.close()
    data = (tmp_path / DATA_FILE).read_bytes()
    (tmp_path / DATA_FILE).write_bytes(data[: int(len(data) * cut) // 4096 * 4096])
    with pytest.raises(SnapshotError, match="is corrupt"):
        LmdbFile(str(tmp_path))


def test_rejects_a_file_that_is_not_lmdb(tmp_path: Path) -> None:
    (tmp_path / DATA_FILE).write_bytes(b"\x00" * 20_000)
    with pytest.raises(SnapshotError, match="is corrupt"):
        LmdbFile(str(tmp_path))


@pytest.mark.parametrize("seed", range(30))
def test_flipped_bit_is_rejected_or_changes_at_most_one_record(tmp_path: Path, seed: int) -> None:
    file = LmdbFile(str(tmp_path))
    fill(file)
    snapshot = file.reader()
    whole = snapshot.after(None, 1 << 30)
    snapshot.close()
    file.close()
    rng = random.Random(seed)
    data = bytearray((tmp_path / DATA_FILE).read_bytes())
    data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
    (tmp_path / DATA_FILE).write_bytes(data)
    try:
        file = LmdbFile(str(tmp_path))
    except SnapshotError as error:
        assert "is corrupt" in str(error)  # noqa: PT017
        return
    snapshot = file.reader()
    found = snapshot.after(None, 1 << 30)
    changed = [one for one, other in zip(whole, found, strict=False) if one != other]
    assert len(found) in (len(whole), 0) or changed
    assert len(changed) <= 1 or len(found) != len(whole)
    snapshot.close()
    file.close()
