"""`runstate inspect` on intact, damaged and changing data directories."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from chaos.harness.builds import tree_environ
from runstate_api.cli import main
from runstate_api.cli.core.errors import EXIT_FAILED, EXIT_USAGE
from runstate_cluster.storage import snapshot_copy
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_directory import SnapshotDirectory
from runstate_cluster.wal.records import ENTRY_COMMAND, WalIdentity, WalState
from runstate_cluster.wal.store import WalStore
from runstate_statemachine.machine import Machine
from runstate_statemachine.schema.log_entry import SYSTEM, encode_entry, encode_operation
from runstate_statemachine.store.snapshot import FrozenState

OWNER = WalIdentity("cls_test", "n1", 7)


def append(wal, index, name="claims.acquire", term=1, first_index=1, arguments=b"{}"):
    entry = encode_entry(0, 0, bytes(16), [encode_operation(name, "", SYSTEM, 0, None, arguments)], [("n1", 1, index)])
    state = WalState(term, None, min(index, 7), first_index, index, term)
    wal.commit(state, [(ENTRY_COMMAND + entry, index, term)], identity=None if wal.identity else OWNER)


@pytest.fixture
def wal(tmp_path):
    """An open, locked WAL with one sector per entry: 1 to 7 in the first segment, 8 to 10 in the second."""
    with closing(WalStore(str(tmp_path / "journal"), create=True, segment_bytes=4096)) as store:
        for index in range(1, 11):
            append(store, index, "claims.acquire" if index % 2 else "vaults.open")
        yield store


def put(image, table, id_):
    image.write(FrozenState(Machine().values, {(table, "secret-key"): {"id": id_}}), image.index + 1, 1)


@pytest.fixture
def image(tmp_path):
    folder = SnapshotDirectory(tmp_path / "image")
    with closing(Snapshot("image-1", folder.open("image-1"), OWNER)) as opened:
        folder.switch("image-1")
        put(opened, "vaults", "vlt_1")
        put(opened, "claims", "clm_1")
        yield opened


@pytest.fixture
def inspect(tmp_path, capsys):
    def run(part, *flags, status=0):
        assert main(["inspect", part, str(tmp_path), *flags]) == status
        out, err = capsys.readouterr()
        return [json.loads(line) for line in out.splitlines()], err

    return run


def indexes(lines):
    return [line["index"] for line in lines]


def overwrite(path, offset, data):
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def test_filters_select_known_and_unknown_names(wal, image, inspect):
    assert indexes(inspect("wal", "--from", "3", "--to", "7", "--operation", "claims.*")[0]) == [3, 5, 7]
    assert indexes(inspect("wal", "--from", "7", "--operation", "vaults.open")[0]) == [8, 10]
    assert inspect("snapshot", "--table", "vaults")[0] == [{"index": 2, "table": "vaults", "record": {"id": "vlt_1"}}]


def test_filters_that_cannot_match_are_explained(wal, image, inspect):
    assert inspect("wal", "--from", "11") == ([], "runstate: the WAL has only entries 1 to 10\n")
    assert "greater than" in inspect("wal", "--from", "3", "--to", "2", status=EXIT_USAGE)[1]
    assert "claims, cluster" in inspect("snapshot", "--table", "claim", status=EXIT_USAGE)[1]


def test_a_cluster_directory_gets_a_hint(tmp_path, inspect):
    (tmp_path / "n1/data/journal").mkdir(parents=True)
    assert f"such as {tmp_path}/n1/data" in inspect("wal", status=EXIT_USAGE)[1]


def test_overwritten_and_compacted_entries_are_left_out(wal, inspect):
    append(wal, 9, term=2, first_index=7)
    printed = [(line["index"], line["term"], line["committed"]) for line in inspect("wal")[0]]
    assert printed == [(7, 1, True), (8, 1, None), (9, 2, None)]


def test_nothing_changes_even_where_a_node_would_repair(wal, image, inspect, tmp_path):
    def contents():
        return {path: (path.stat().st_mtime_ns, path.is_file() and path.read_bytes()) for path in tmp_path.rglob("*")}

    append(wal, 11, arguments=b" " * 600)
    overwrite(tmp_path / "journal/log-2-4096", 2048, bytes(512))  # a torn write
    (tmp_path / "journal/spare").touch()
    before = contents()
    assert indexes(inspect("wal")[0]) == list(range(1, 11))
    assert len(inspect("snapshot")[0]) == 2
    assert contents() == before


@pytest.mark.parametrize("damage", [lambda path: overwrite(path, 600, b"?"), lambda path: os.truncate(path, 512)])
def test_wal_damage_is_reported_after_the_readable_entries(wal, inspect, tmp_path, damage):
    damage(tmp_path / "journal/log-2-4096")
    lines, err = inspect("wal", status=EXIT_FAILED)
    assert indexes(lines) == list(range(1, 9))
    assert "log-2-4096 is corrupt at offset 512" in err


def test_an_entry_of_an_unknown_format_fails_after_the_others(wal, inspect):
    wal.commit(WalState(1, None, 7, 1, 12, 1), [(ENTRY_COMMAND + b"later", 11, 1), (b"\x01", 12, 1)])
    lines, err = inspect("wal", "--from", "10", status=EXIT_FAILED)
    assert [line["type"] for line in lines] == ["normal", "unknown", "no-op"]
    assert "entry 11" in err


def test_a_damaged_snapshot_record_is_skipped_and_located(image, inspect, tmp_path):
    path = tmp_path / "image/image-1/data.mdb"
    offset = path.read_bytes().index(b"clm_1")
    overwrite(path, offset, b"?")
    lines, err = inspect("snapshot", status=EXIT_FAILED)
    assert [line["table"] for line in lines] == ["vaults"]
    assert str(path) in err
    assert "secret-key" not in err
    assert 0 < offset - int(err.split()[-1]) < 64


def test_damaged_snapshot_pages_are_reported_without_keys(image, inspect, tmp_path):
    path = tmp_path / "image/image-1/data.mdb"
    overwrite(path, path.read_bytes().index(b"claims"), b"z")  # out of order
    _, err = inspect("snapshot", status=EXIT_FAILED)
    assert f"{path} is corrupt" in err
    assert "secret-key" not in err


@pytest.mark.parametrize("first_index", [1, 9])
def test_rotation_or_compaction_during_the_copy_is_not_damage(wal, inspect, monkeypatch, first_index):
    read_bytes = Path.read_bytes

    def read_after_writes(path):
        while path.name.startswith("log-") and wal.state.last_index < 16:
            append(wal, wal.state.last_index + 1, first_index=first_index)
        return read_bytes(path)

    monkeypatch.setattr(Path, "read_bytes", read_after_writes)
    assert indexes(inspect("wal")[0]) == list(range(first_index, 17))


def test_a_snapshot_copy_that_overlaps_a_commit_is_discarded(image, inspect, monkeypatch):
    copyfile, last = shutil.copyfile, image.index + snapshot_copy.ATTEMPTS + 1

    def copy_and_commit(*paths):
        copyfile(*paths)
        if image.index < last:
            put(image, "claims", "clm_2")

    monkeypatch.setattr(shutil, "copyfile", copy_and_commit)
    assert "stop the node" in inspect("snapshot", status=EXIT_FAILED)[1]
    assert indexes(inspect("snapshot")[0]) == [last, last]


def test_a_closed_pipe_is_quiet(wal, tmp_path):
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as pipe:
        command = [sys.executable, "-m", "runstate_api.cli", "inspect", "wal", str(tmp_path)]
        ran = subprocess.run(command, env=tree_environ(), stdout=pipe, stderr=subprocess.PIPE, check=False)
    assert (ran.returncode, ran.stderr) == (141, b"")


def test_terminal_controls_are_escaped_without_changing_the_value(image, tmp_path, capsys):
    name = "ä\x1b\x7f\x9b\u202e\u2028"
    put(image, "claims", name)
    assert main(["inspect", "snapshot", str(tmp_path), "--table", "claims"]) == 0
    line = capsys.readouterr().out.removesuffix("\n")
    assert line.isprintable()
    assert json.loads(line)["record"]["id"] == name
