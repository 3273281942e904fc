"""Restoring a backup is atomic, wherever it is interrupted."""

from __future__ import annotations

import asyncio
import io
import tracemalloc
from pathlib import Path

import pytest

from runstate_cluster.backup.create import back_up_machine
from runstate_cluster.backup.format import BackupError
from runstate_cluster.bootstrap.force_new_cluster import ReplicaSummary, inspect_replica
from runstate_cluster.bootstrap.restore import LOADED, SNAPSHOT_IN_PLACE, WRITTEN, restore_cluster
from runstate_cluster.runtime.disk_thread import DiskThread
from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.storage.crash_recovery import SnapshotResources, recover
from runstate_cluster.storage.data_directory import open_data_directory
from runstate_cluster.wal.archive import read_archive
from runstate_statemachine.core.cluster_record import entry_number, generation_floor
from runstate_statemachine.machine import Machine
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.schema.log_entry import decode_entry
from runstate_statemachine.store.tables import Store
from tests.cluster.storage.test_snapshot_loader import threaded
from tests.cluster.support.segments import new_machine, task
from tests.cluster.support.snapshots import history, run

MEMBERS = ["a", "b", "c"]


@pytest.fixture(scope="module")
def machine() -> Machine:
    return run(Machine(), history())


@pytest.fixture(scope="module")
def backup(machine: Machine) -> bytes:
    return b"".join(back_up_machine(machine, "n1"))


def restored(backup: bytes, path: Path, *failpoints: str, archive: Path | None = None) -> ReplicaSummary:
    points = Failpoints(failpoints)
    return asyncio.run(restore_cluster(io.BytesIO(backup), path, "a", MEMBERS, archive=archive, points=points))


def started(path: Path) -> Machine:
    """Load the directory as a node does at startup."""
    directory, machine = open_data_directory(path, "a"), Machine()
    journal = directory.open_wal()

    async def scenario(worker: DiskThread) -> None:
        from runstate_cluster.storage.snapshot_directory import SnapshotDirectory

        image = await recover(
            journal, SnapshotResources(SnapshotDirectory(path / "image"), worker, journal.identity), machine
        )
        resident = Store()  # the state machine cannot read its finished records once the snapshot is closed
        resident.load(machine.store.dump())
        machine.restore(machine.values, resident)
        image.close()

    threaded(scenario)
    assert machine.index == journal.first_index == journal.last_index == journal.getRaftCommitIndex()
    journal.close()
    directory.close()
    return machine


@pytest.mark.slow
def test_restored_state_is_the_backup_plus_one_entry(machine: Machine, backup: bytes, tmp_path: Path) -> None:
    made = restored(backup, tmp_path / "data", archive=tmp_path / "archive")
    assert (made.last_index, made.others, made.counted) == (machine.index + 1, ["b", "c"], True)
    assert made.cluster_id != machine.cluster_id
    again = started(tmp_path / "data")
    # Replaying the old log plus this entry gives the same state.
    ((command, index, _),) = read_archive(tmp_path / "archive" / "a.log")
    before = run(Machine(), history())
    before.apply(index, decode_entry(command[1:]))
    assert again.store.dump() == before.store.dump()
    assert again.chain == before.chain
    assert generation_floor(again.store) > generation_floor(machine.store)


@pytest.mark.parametrize("step", [LOADED, WRITTEN, SNAPSHOT_IN_PLACE])
def test_interrupted_restore_can_be_rerun(backup: bytes, tmp_path: Path, step: str) -> None:
    path = tmp_path / "data"
    with pytest.raises(BackupError, match=f"failpoint {step}"):
        restored(backup, path, f"{step}=fail")
    directory = open_data_directory(path, "a")
    assert not directory.has_wal
    directory.close()
    made = restored(backup, path)
    assert started(path).cluster_id == made.cluster_id


def test_rejects_a_directory_that_holds_a_node(backup: bytes, tmp_path: Path) -> None:
    made = restored(backup, tmp_path / "data")
    with pytest.raises(BackupError, match=f"already holds a of cluster {made.cluster_id}. A restore needs an empty"):
        restored(backup, tmp_path / "data")
    assert asyncio.run(inspect_replica(tmp_path / "data", "a")) == made


@pytest.mark.slow
def test_finished_records_are_not_loaded_into_memory(tmp_path: Path) -> None:
    machine = new_machine()
    machine.lease_now_ms = 3_600_000  # the leases of these tasks have expired, so the restore does not change them
    for number in range(1, 1001):
        machine.store.rows(MESSAGES).put(task(number, result=b'"%s"' % (b"x" * 60_000)))
    backup = b"".join(back_up_machine(machine, "n1"))
    tracemalloc.start()
    try:
        restored(backup, tmp_path / "data")
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 30_000_000  # half of the results
    assert len(list(started(tmp_path / "data").store.rows(MESSAGES).all())) == 1000


def test_truncated_backup_creates_no_wal(backup: bytes, tmp_path: Path) -> None:
    with pytest.raises(BackupError, match="is truncated after"):
        restored(backup[:-1], tmp_path / "data")
    directory = open_data_directory(tmp_path / "data", "a")
    assert not directory.has_wal
    directory.close()


def test_restore_can_be_rerun_after_a_full_disk(backup: bytes, tmp_path: Path) -> None:
    with pytest.raises(BackupError, match=r"failed to write to .*Free some space and run the restore again"):
        restored(backup, tmp_path / "data", f"{WRITTEN}=full")
    assert restored(backup, tmp_path / "data").last_index


def test_clock_earlier_than_the_backup_warns_and_reuses_no_generation(
    machine: Machine, backup: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """This is only a warning, because the cluster's clocks may have been the wrong ones."""
    monkeypatch.setattr("runstate_cluster.bootstrap.restore.time.time_ns", lambda: 10**18)
    made = restored(backup, tmp_path / "data")
    assert "this machine's clock (2001-09-09" in caplog.text
    again = started(tmp_path / "data").store
    assert generation_floor(again) > generation_floor(machine.store)
    assert entry_number(again, made.last_index) > entry_number(machine.store, machine.index) + 1
