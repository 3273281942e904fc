"""Snapshot writes are atomic: a crash leaves the previous or the new version."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.runtime.interfaces import SnapshotFile
from runstate_cluster.storage.snapshot import AFTER_COMMIT, BEFORE_COMMIT, RECORD, Snapshot
from runstate_cluster.storage.snapshot_directory import SnapshotDirectory
from runstate_cluster.storage.snapshot_format import SnapshotError
from runstate_statemachine.machine import Machine
from runstate_statemachine.store.snapshot import content_of
from tests.cluster.support.snapshots import OWNER, history, loaded, run, same


@pytest.fixture
def folder(tmp_path: Path) -> SnapshotDirectory:
    return SnapshotDirectory(tmp_path / "image")


@pytest.fixture
def file(folder: SnapshotDirectory) -> Iterator[SnapshotFile]:
    file = folder.open("image-1")
    yield file
    file.close()


def test_incremental_writes_reproduce_the_state(folder: SnapshotDirectory, file: SnapshotFile) -> None:
    log = history()
    machine, image = Machine(), Snapshot("image-1", file, OWNER)
    assert (image.index, image.meta) == (0, None)
    machine.freeze()
    for place in range(0, len(log), 7):
        run(machine, log[place : place + 7])
        meta = image.write(machine.freeze(), machine.index, 3)
        assert (meta.index, meta.term, meta.owner) == (machine.index, 3, OWNER)
        assert meta.content == content_of(machine.store).digest
    assert same(loaded(image), machine)
    image.close()
    again = Snapshot("image-1", folder.open("image-1"), OWNER)
    assert again.meta == meta
    assert same(loaded(again), machine)
    again.close()


def test_reader_is_isolated_from_later_writes(file: SnapshotFile) -> None:
    log = history()
    machine, image = Machine(), Snapshot("image-1", file, OWNER)
    machine.freeze()
    run(machine, log[:20])
    image.write(machine.freeze(), 20, 2)
    meta, snapshot = image.reader()
    _, earlier = image.reader()
    before = earlier.take(1 << 30)
    earlier.close()
    run(machine, log[20:])
    image.write(machine.freeze(), machine.index, 2)
    assert snapshot.take(1 << 30) == before
    assert meta.index == 20
    assert len(before) == meta.records
    snapshot.close()


def test_reader_returns_chunks_of_bounded_size(file: SnapshotFile) -> None:
    machine, image = Machine(), Snapshot("image-1", file, OWNER)
    machine.freeze()
    run(machine, history())
    image.write(machine.freeze(), machine.index, 2)
    meta, snapshot = image.reader()
    names: list[bytes] = []
    while records := snapshot.take(2000):
        assert sum(len(name) + len(stored) for name, stored in records[:-1]) < 2000
        names += [name for name, _ in records]
    assert len(names) == len(set(names)) == meta.records
    assert names == sorted(names)
    snapshot.close()


def test_empty_snapshot_has_no_reader(file: SnapshotFile) -> None:
    with pytest.raises(SnapshotError, match="there is no snapshot yet"):
        Snapshot("image-1", file, OWNER).reader()


def test_received_snapshot_equals_its_source(folder: SnapshotDirectory, file: SnapshotFile) -> None:
    machine, image = Machine(), Snapshot("image-1", file, OWNER)
    machine.freeze()
    run(machine, history())
    image.write(machine.freeze(), machine.index, 2)
    meta, snapshot = image.reader()
    other = msgspec.structs.replace(OWNER, node_id="n2", incarnation=102)
    draft = Snapshot("image-2", folder.open("image-2", draft=True), other)
    for record in snapshot.take(1 << 30):
        draft.fill([record], meta.values)
    snapshot.close()
    draft.finish(meta)
    assert draft.meta == msgspec.structs.replace(meta, owner=other)
    draft.close()
    opened = Snapshot("image-2", folder.open("image-2"), other)
    assert same(loaded(opened), machine)
    opened.close()


def test_snapshot_index_never_decreases(file: SnapshotFile) -> None:
    machine, image = Machine(), Snapshot("image-1", file, OWNER)
    machine.freeze()
    run(machine, history())
    image.write(machine.freeze(), 50, 2)
    with pytest.raises(SnapshotError, match="back from entry 50 to 49"):
        image.write(machine.freeze(), 49, 2)


def test_rejects_a_snapshot_of_another_owner(file: SnapshotFile) -> None:
    machine, image = Machine(), Snapshot("image-1", file, OWNER)
    machine.freeze()
    image.write(run(machine, history()).freeze(), machine.index, 2)
    for changed in ({"cluster_id": "other"}, {"node_id": "n2"}, {"incarnation": 5}):
        with pytest.raises(SnapshotError, match="the snapshot belongs to"):
            Snapshot("image-1", file, msgspec.structs.replace(OWNER, **changed))


def test_rejects_records_without_metadata(file: SnapshotFile) -> None:
    with file.transaction() as transaction:
        transaction.replace(b"claims\x00x", b"y")
    with pytest.raises(SnapshotError, match="no metadata"):
        Snapshot("image-1", file, OWNER)


# ---------------------------------------------------------------------- interrupted writes


@pytest.mark.parametrize("point", [RECORD, BEFORE_COMMIT])
def test_failed_write_keeps_the_previous_snapshot(folder: SnapshotDirectory, file: SnapshotFile, point: str) -> None:
    log, points = history(), Failpoints()
    machine, image = Machine(), Snapshot("image-1", file, OWNER, points)
    machine.freeze()
    run(machine, log[:20])
    image.write(machine.freeze(), 20, 2)
    before = loaded(image)

    def fail(point: str) -> None:
        raise OSError(28, "No space left on device")

    points.arm(point, fail, 2 if point == RECORD else 1)
    run(machine, log[20:])
    with pytest.raises(SnapshotError, match=r"No space left on device.* Free some space"):
        image.write(machine.freeze(), machine.index, 2)
    image.close()
    again = Snapshot("image-1", folder.open("image-1"), OWNER)
    assert again.index == 20
    assert same(loaded(again), before)
    again.close()


SAVES = """
import sys
from pathlib import Path
import msgspec
from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_directory import SnapshotDirectory
from runstate_cluster.wal.records import WalIdentity
from runstate_statemachine.machine import Machine
from runstate_statemachine.schema.log_entry import decode_entry

owner, log = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=tuple[WalIdentity, list])
folder, machine = SnapshotDirectory(Path(sys.argv[1])), Machine()
snapshot = Snapshot("image-1", folder.open("image-1"), owner, Failpoints([sys.argv[2]]))
machine.freeze()
for place in range(0, len(log), 10):
    for index, data in log[place : place + 10]:
        machine.apply(index, decode_entry(data))
    snapshot.write(machine.freeze(), machine.index, 2)
    print(machine.index, flush=True)
"""


@pytest.mark.slow
@pytest.mark.parametrize("point", [f"{RECORD}=kill@70", f"{BEFORE_COMMIT}=kill@3", f"{AFTER_COMMIT}=kill@3"])
def test_kill_during_a_write_leaves_a_complete_snapshot(folder: SnapshotDirectory, point: str) -> None:
    run_ = subprocess.run(
        [sys.executable, "-c", SAVES, str(folder.path), point],
        input=msgspec.msgpack.encode((OWNER, history())),
        capture_output=True,
        timeout=60,
        check=False,
    )
    assert run_.returncode == -signal.SIGKILL, run_.stderr.decode()
    told = [int(line) for line in run_.stdout.split()]
    assert told, "the kill must come after the first write"
    image = Snapshot("image-1", folder.open("image-1"), OWNER)
    assert image.index == told[-1] + (10 if point.startswith(AFTER_COMMIT) else 0)
    assert same(loaded(image), run(Machine(), history()[: image.index]))
    image.close()
