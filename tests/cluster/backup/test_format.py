"""The backup format detects any corruption or truncation."""

from __future__ import annotations

import io
import json
from collections import deque
from random import Random

import msgspec
import pytest

from runstate_cluster.backup.create import back_up_machine
from runstate_cluster.backup.format import FRAME_BYTES_MAX, BackupError, Reader, Writer, make_header
from runstate_cluster.storage.snapshot_format import seal
from runstate_statemachine.machine import Machine
from runstate_statemachine.store.snapshot import ContentDigest, Loader, content_of
from tests.cluster.support.snapshots import history, run, same


@pytest.fixture(scope="module")
def machine() -> Machine:
    return run(Machine(), history())


@pytest.fixture(scope="module")
def backup(machine: Machine) -> bytes:
    return b"".join(back_up_machine(machine, "n1"))


def refusal(data: bytes) -> str:
    with pytest.raises(BackupError) as refused:
        for _ in Reader(io.BytesIO(data)):
            pass
    return str(refused.value)


def test_backup_round_trips(machine: Machine, backup: bytes) -> None:
    copy, loader = io.BytesIO(), Loader()
    reader = Reader(io.BytesIO(backup), copy)
    for name, data in reader:
        loader.add(name, data)
    deque(loader.finish(), 0)
    again = Machine()
    again.restore(reader.head.values, loader.store)
    assert same(machine, again)
    assert copy.getvalue() == backup
    assert reader.bytes == len(backup)
    assert reader.tables.total() == reader.head.records


def test_header_is_readable_json(machine: Machine, backup: bytes) -> None:
    head = json.loads(backup.partition(b"\n")[0])
    assert (head["runstateBackup"], head["clusterId"], head["node"]) == (1, machine.cluster_id, "n1")


def test_detects_a_flipped_bit(backup: bytes) -> None:
    random = Random(7)
    places = {*range(0, 400, 7), *(random.randrange(len(backup)) for _ in range(300)), len(backup) - 1}
    for place in places:
        changed = bytearray(backup)
        changed[place] ^= 1 << random.randrange(8)
        assert refusal(bytes(changed))


def test_detects_truncation_and_trailing_data(backup: bytes) -> None:
    for length in (0, 1, 100, len(backup) // 2, len(backup) - 21, len(backup) - 20, len(backup) - 1):
        assert refusal(backup[:length])
    assert "is truncated after" in refusal(backup[:-20])
    assert "unexpected data after the final frame" in refusal(backup + b"\n")


@pytest.mark.parametrize("other", [b"\x7fELF", b"{}\n", b"PK\x03\x04" * 9, b"SQLite format 3\x00"])
def test_rejects_other_file_formats(other: bytes) -> None:
    assert refusal(other).startswith("the data is not a runstate backup; if a node wrote it through a backup_filter")


def test_rejects_a_backup_of_a_newer_release(backup: bytes) -> None:
    line, _, rest = backup.partition(b"\n")
    head = json.loads(line)
    for changes, said in (
        ({"runstateBackup": 2}, "use a newer release"),
        ({"featureLevel": 99}, "start a newer build"),
    ):
        assert said in refusal(json.dumps(head | changes, separators=(",", ":")).encode() + b"\n" + rest)


def test_rejects_a_deeply_nested_header() -> None:
    assert "the backup header is corrupt" in refusal(b'{"runstateBackup":' + b"[" * 60_000 + b"\n")


def test_rejects_a_decompression_bomb(machine: Machine) -> None:
    writer = Writer(make_header(machine.values, ContentDigest(), 1, 1, "n1", 0))
    bomb = [seal(b"x\x00", bytes(FRAME_BYTES_MAX + 1))]
    data = writer.begin() + writer.add([(b"x\x00", bomb[0][1])])
    assert "more than the maximum size" in refusal(data)


def test_writer_rejects_corrupt_records(machine: Machine) -> None:
    writer = Writer(make_header(machine.values, content_of(machine.store), 1, 1, "n1", 0))
    writer.begin()
    _, stored = seal(b"runs\x00a", b"content")
    with pytest.raises(BackupError, match="is corrupt in this node's snapshot"):
        writer.add([(b"runs\x00a", stored[:-1] + b"T")])
    writer.add([(b"runs\x00a", stored)])
    with pytest.raises(BackupError, match="its records do not match its digest"):
        writer.end()


def test_header_keeps_all_snapshot_values(machine: Machine) -> None:
    head = make_header(machine.values, ContentDigest(), 9, 3, "n1", 0)
    assert msgspec.json.decode(msgspec.json.encode(head), type=type(head)).values == machine.values
