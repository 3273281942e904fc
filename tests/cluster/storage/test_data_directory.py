"""The data directory's identity and lock, and the errors for a directory that does not match its node."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.storage.data_directory import DataDirectory, DataDirectoryError, open_data_directory, read_genesis
from runstate_cluster.wal.log import Wal, WalError, WalIdentity
from runstate_cluster.wal.segments import SEGMENT_BYTES
from runstate_cluster.wal.store import BEFORE_COMMIT
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL, encode_entry, encode_operation, genesis_entry

OTHERS = {"n2": 22, "n3": 33}


@pytest.fixture
def data(tmp_path: Path) -> Path:
    return tmp_path / "data"


@pytest.fixture
def directory(data: Path) -> Iterator[DataDirectory]:
    opened = open_data_directory(data, "n1")
    yield opened
    opened.close()


def _genesis(incarnation: int, cluster_id: str = "cluster-a") -> bytes:
    return genesis_entry(cluster_id, {"n1": incarnation, **OTHERS}, 1000, b"e" * 16)


def _begun(data: Path, node_id: str = "n1", cluster_id: str = "cluster-a") -> int:
    """Create a directory with a WAL and return its incarnation."""
    directory = open_data_directory(data, node_id)
    members = {"n1": 11, **OTHERS, node_id: directory.incarnation}
    directory.write_genesis(genesis_entry(cluster_id, members, 1000, b"e" * 16))
    directory.close()
    return directory.incarnation


def _refusal(data: Path, node_id: str = "n1") -> str:
    with pytest.raises(DataDirectoryError) as refused:
        open_data_directory(data, node_id)
    return str(refused.value)


# ------------------------------------------------------------------ lifecycle


def test_new_directory_gets_a_permanent_incarnation(data: Path) -> None:
    first = open_data_directory(data, "n1")
    assert 0 < first.incarnation < 2**63
    assert not first.has_wal
    assert first.cluster_id is None
    first.close()
    again = open_data_directory(data, "n1")
    assert again.incarnation == first.incarnation
    again.close()


def test_two_directories_have_different_incarnations(tmp_path: Path) -> None:
    made = [open_data_directory(tmp_path / str(number), "n1") for number in range(20)]
    assert len({directory.incarnation for directory in made}) == 20
    for directory in made:
        directory.close()


def test_genesis_creates_the_wal(directory: DataDirectory, data: Path) -> None:
    entry = _genesis(directory.incarnation)
    directory.write_genesis(entry)
    assert directory.has_wal
    assert directory.cluster_id == "cluster-a"
    journal = directory.open_wal()
    assert journal[:] == [(b"\x20" + entry, 1, 1)]
    assert journal.genesis == entry
    told = journal.identity
    assert (told.cluster_id, told.node_id, told.incarnation) == ("cluster-a", "n1", directory.incarnation)
    journal.close()
    directory.close()
    again = open_data_directory(data, "n1")
    assert again.has_wal
    assert again.cluster_id == "cluster-a"
    again.close()


def test_genesis_is_written_once(directory: DataDirectory) -> None:
    directory.write_genesis(_genesis(directory.incarnation))
    with pytest.raises(DataDirectoryError, match="already has a WAL of cluster cluster-a; nothing was changed"):
        directory.write_genesis(_genesis(directory.incarnation, "cluster-b"))


def test_a_genesis_that_does_not_list_this_incarnation_is_refused(directory: DataDirectory) -> None:
    with pytest.raises(ValueError, match=f"does not list n1 with its incarnation {directory.incarnation}"):
        directory.write_genesis(_genesis(directory.incarnation ^ 1))
    assert not directory.has_wal


def test_a_genesis_of_a_later_release_is_refused(directory: DataDirectory) -> None:
    arguments = {"clusterId": "c", "members": {"n1": directory.incarnation}, "featureLevel": 99}
    operation = encode_operation("cluster.genesis", "", b"", 0, None, json.dumps(arguments).encode())
    with pytest.raises(ValueError, match=f"feature level 99, but n1 supports {FEATURE_LEVEL}"):
        directory.write_genesis(encode_entry(0, 0, b"", [operation], [("", 0, 0)]))


def test_a_lost_disk_joins_as_a_new_incarnation(directory: DataDirectory) -> None:
    with pytest.raises(ValueError, match="earlier incarnation"):
        directory.join(_genesis(directory.incarnation), "cluster-a")
    with pytest.raises(ValueError, match="earlier incarnation"):
        directory.join(genesis_entry("cluster-a", OTHERS, 1000, b"e" * 16), "cluster-a")
    directory.join(_genesis(5), "cluster-a")
    assert directory.has_wal
    journal = directory.open_wal()
    assert journal.identity.incarnation == directory.incarnation
    assert journal.last_index == 1
    journal.close()


@pytest.mark.parametrize(
    "entry",
    [
        b"",
        b"garbage",
        encode_entry(0, 0, b"", [], []),
        encode_entry(0, 0, b"", [b"no operation"], [("", 0, 0)]),
        encode_entry(0, 0, b"", [encode_operation("spaces.create", "", b"", 0, None, b"{}")], [("", 0, 0)]),
        encode_entry(0, 0, b"", [encode_operation("cluster.genesis", "", b"", 0, None, b"{}")], [("", 0, 0)]),
        encode_entry(0, 0, b"", [encode_operation("cluster.genesis", "", b"", 0, None, b"{")], [("", 0, 0)]),
    ],
)
def test_rejects_an_invalid_genesis_entry(directory: DataDirectory, entry: bytes) -> None:
    with pytest.raises(ValueError, match="not a genesis entry"):
        read_genesis(entry)
    with pytest.raises(ValueError, match="not a genesis entry"):
        directory.write_genesis(entry)


# ------------------------------------------------------------------ one process per directory


def test_a_directory_in_use_names_the_process(directory: DataDirectory, data: Path) -> None:
    assert f"is in use by process {os.getpid()}: stop that process" in _refusal(data)
    directory.close()
    open_data_directory(data, "n1").close()


def test_the_lock_ends_with_its_process(data: Path) -> None:
    code = (
        "from runstate_cluster.storage.data_directory import *; "
        f"open_data_directory({str(data)!r}, 'n1'); print(1, flush=True); input()"
    )
    with subprocess.Popen([sys.executable, "-c", code], stdin=-1, stdout=-1, text=True) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "1\n"
        assert f"in use by process {holder.pid}" in _refusal(data)
        holder.kill()
        holder.wait()
    open_data_directory(data, "n1").close()


# ------------------------------------------------------------------ foreign or incomplete directories


def test_another_nodes_directory_is_refused(data: Path) -> None:
    _begun(data, "n2")
    assert "belongs to node n2, not n1: check `data` and `id`" in _refusal(data)


@pytest.mark.parametrize("gone", ["journal", f"journal/log-1-{SEGMENT_BYTES}"])
def test_rejects_a_missing_wal(data: Path, gone: str) -> None:
    _begun(data)
    path = data / gone
    shutil.rmtree(path) if path.is_dir() else path.unlink()
    refusal = _refusal(data)
    assert "belongs to n1 of cluster cluster-a, but its WAL is missing" in refusal
    assert "move the directory aside, start the node with an empty one and run `runstate node admit`" in refusal


def test_rejects_an_empty_wal_segment(data: Path) -> None:
    _begun(data)
    (data / "journal" / f"log-1-{SEGMENT_BYTES}").write_bytes(b"")
    assert "is corrupt in segment 1" in _refusal(data)


def test_rejects_a_wal_without_an_identity_file(data: Path) -> None:
    _begun(data)
    (data / "identity.json").unlink()
    assert "has a WAL but no identity.json" in _refusal(data)
    assert not (data / "identity.json").exists()


@pytest.mark.parametrize("content", [b"", b"{", b"[]", b'{"format": 1}'])
def test_a_damaged_identity_is_refused(data: Path, content: bytes) -> None:
    _begun(data)
    (data / "identity.json").write_bytes(content)
    assert "identity.json is corrupt" in _refusal(data)


def test_flipped_bit_cannot_erase_the_rollback_marker(data: Path) -> None:
    """Without a check, one flipped bit in the field's name would erase the rollback marker."""
    directory = open_data_directory(data, "n1")
    directory.condemn("it is an older copy of itself")
    directory.close()
    file = data / "identity.json"
    whole = file.read_bytes()
    for bit in range(0, 8 * len(whole), 7):
        damaged = bytearray(whole)
        damaged[bit // 8] ^= 1 << bit % 8
        file.write_bytes(damaged)
        assert _refusal(data)


def test_another_format_is_refused(data: Path) -> None:
    _begun(data)
    file = data / "identity.json"
    file.write_text(json.dumps({**json.loads(file.read_text()), "format": 9, "checksum": None}))
    assert "has format 9, but this release reads 2" in _refusal(data)


@pytest.mark.parametrize("other", [("n2", "cluster-a"), ("n1", "cluster-a"), ("n1", "cluster-b")])
def test_rejects_files_mixed_from_two_directories(tmp_path: Path, data: Path, other: tuple[str, str]) -> None:
    _begun(data)
    _begun(tmp_path / "other", *other)
    shutil.rmtree(data / "journal")
    shutil.copytree(tmp_path / "other" / "journal", data / "journal")
    assert "mixes files from different directories" in _refusal(data)


def test_rejects_a_foreign_wal_in_a_new_directory(tmp_path: Path, data: Path) -> None:
    open_data_directory(data, "n1").close()
    _begun(tmp_path / "other")
    shutil.copytree(tmp_path / "other" / "journal", data / "journal")
    assert "mixes files from different directories" in _refusal(data)


def test_reports_wal_corruption(data: Path) -> None:
    _begun(data)
    file = data / "journal" / f"log-1-{SEGMENT_BYTES}"
    content = bytearray(file.read_bytes())
    content[100] ^= 1
    file.write_bytes(content)
    assert "is corrupt" in _refusal(data)


@pytest.mark.skipif(os.geteuid() == 0, reason="root may write everywhere")
def test_reports_missing_write_permission(tmp_path: Path) -> None:
    tmp_path.chmod(0o500)
    assert "can write to" in _refusal(tmp_path / "data")


def test_reports_a_path_that_is_not_a_directory(tmp_path: Path) -> None:
    (tmp_path / "data").write_text("no directory")
    assert "set `data` to a directory" in _refusal(tmp_path / "data")


# ------------------------------------------------------------------ crashes during initialization


def test_crash_before_the_first_wal_commit_leaves_an_empty_node(data: Path) -> None:
    directory = open_data_directory(data, "n1")
    incarnation = directory.incarnation
    directory.close()
    entry = _genesis(incarnation)
    with pytest.raises(WalError):
        Wal.create(
            str(data / "journal"),
            WalIdentity("cluster-a", "n1", incarnation),
            entry,
            failpoints=Failpoints([f"{BEFORE_COMMIT}=fail"]),
        )
    again = open_data_directory(data, "n1")
    assert (again.has_wal, again.incarnation) == (False, incarnation)
    again.write_genesis(entry)
    assert again.has_wal
    again.close()


def test_recovers_from_a_crash_between_wal_and_identity_writes(data: Path) -> None:
    incarnation = _begun(data)
    file = data / "identity.json"
    file.write_text(json.dumps({**json.loads(file.read_text()), "clusterId": None, "checksum": None}))
    again = open_data_directory(data, "n1")
    assert (again.cluster_id, again.incarnation) == ("cluster-a", incarnation)
    assert json.loads(file.read_text())["clusterId"] == "cluster-a"
    again.close()


def test_a_network_file_system_is_refused_unless_an_earlier_release_started_there(
    data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    open_data_directory(data, "n1").close()
    monkeypatch.setattr("runstate_cluster.storage.data_directory.file_system_type", lambda path: "fuse.glusterfs")
    open_data_directory(data, "n1").close()
    assert f"{data} is on fuse.glusterfs, where fsync is unreliable" in caplog.text
    for _ in range(2):  # a refused start must not make the directory count as used
        with pytest.raises(DataDirectoryError, match="the WAL needs a local disk"):
            open_data_directory(tmp_path / "new", "n1")


def test_a_32_bit_python_is_refused(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "maxsize", 2**31 - 1)
    with pytest.raises(DataDirectoryError, match="run the node with a 64-bit one"):
        open_data_directory(data, "n1")
