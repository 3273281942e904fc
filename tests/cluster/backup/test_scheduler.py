"""Scheduled backups: one writer per shared directory, retention, and isolation of failures."""

from __future__ import annotations

import asyncio
import base64
import io
import os
import threading
import time
from collections.abc import AsyncGenerator
from dataclasses import replace
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

from chaos.harness.tmpfs import MIB, fill, free_bytes
from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate_cluster.backup import filter as backup_filter
from runstate_cluster.backup import scheduler as backup_scheduler
from runstate_cluster.backup.create import back_up_machine
from runstate_cluster.backup.format import BackupError, Reader
from runstate_cluster.backup.scheduler import STAGGER_S, BackupScheduler
from runstate_cluster.backup.verify import verify_backup
from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.replica.status import NodeStatus, initial_status
from runstate_cluster.runtime.metrics import Metrics
from runstate_statemachine.machine import Machine
from runstate_statemachine.store.snapshot import content_of
from tests.cluster.support.snapshots import history, run
from tests.small_disk import needs_root, small_disk

HOUR_S = 3600.0
T0 = 1_800_000_000.0


@cache
def machine() -> Machine:
    return run(Machine(), history())


class Node:
    """One of three nodes led by n1, as the backup scheduler sees it, with a controllable clock."""

    def __init__(self, folder: Path, node_id: str = "n2", **options: Any) -> None:
        self.config = NodeConfig(
            id=node_id,
            listen="127.0.0.1:9",
            peers={"n1": "127.0.0.1:1", "n2": "127.0.0.1:2", "n3": "127.0.0.1:3"},
            data=folder,
            backup_directory=folder,
            **{"disk_low_mib": 1, "backups_kept": 3, **options},
        )
        self.metrics = Metrics()
        self.ready = True
        self.cluster_id = "0123abcd" * 4
        self.parts = 1_000_000
        self.padding = b""
        self.now = T0
        self.backups = BackupScheduler(self, now=lambda: self.now)

    def status(self) -> NodeStatus:
        members = [SimpleNamespace(id=name) for name in self.config.peers]
        return replace(initial_status(self.config.id), leader_id="n1", members=members)

    async def backup(self, deadline: float) -> AsyncGenerator[bytes]:
        async def parts() -> AsyncGenerator[bytes]:
            for number, part in enumerate(back_up_machine(machine(), self.config.id)):
                if number == self.parts:
                    raise BackupError("the disk fails")
                yield part
            yield self.padding

        return parts()

    def look(self, after_s: float = 0.0) -> list[str]:
        """Run the scheduler once, and return the writer of each backup, oldest first."""
        self.now += after_s
        asyncio.run(self.backups.back_up_if_due())
        return written(self.config.data)


def written(folder: Path) -> list[str]:
    return [file.name.split("-")[2] for file in sorted(folder.glob("*.backup"))]


@pytest.mark.slow
def test_only_the_first_follower_writes_to_a_shared_directory(tmp_path: Path) -> None:
    n1, n2, n3 = (Node(tmp_path, name) for name in ("n1", "n2", "n3"))
    assert (n1.look(), n3.look(), n2.look()) == ([], [], ["n2"])
    for after_s in (STAGGER_S, 2 * STAGGER_S, HOUR_S - 4 * STAGGER_S):
        assert n1.look(after_s) == n3.look(after_s) == n2.look(after_s) == ["n2"]
    assert n2.metrics.backup_seconds == n1.metrics.backup_seconds == T0
    assert n2.look(STAGGER_S) == ["n2", "n2"]
    (latest,) = sorted(tmp_path.iterdir())[1:]
    assert latest.stat().st_mode & 0o777 == 0o600
    with latest.open("rb") as file:
        assert verify_backup(Reader(file)).head.records == content_of(machine().store).records


def test_next_follower_takes_over_when_the_first_is_down(tmp_path: Path) -> None:
    n1, n3 = Node(tmp_path, "n1"), Node(tmp_path, "n3")
    assert (n1.look(), n3.look()) == ([], [])
    assert (n1.look(STAGGER_S), n3.look(STAGGER_S)) == ([], ["n3"])
    assert n1.look(STAGGER_S) == ["n3"]


def test_waits_while_another_node_writes_a_backup(tmp_path: Path) -> None:
    draft = tmp_path / "runstate-20270115T080000Z-n3-0123abcd.unfinished"
    draft.touch()
    node = Node(tmp_path)
    assert node.look() == []
    os.utime(draft, (time.time() - 2 * STAGGER_S,) * 2)  # its writer was killed
    assert node.look() == ["n2"]


def test_retention_deletes_only_the_oldest_backups(tmp_path: Path) -> None:
    (tmp_path / "notes.txt").touch()
    node = Node(tmp_path)
    for _ in range(5):
        node.look(HOUR_S)
    assert len(written(tmp_path)) == 3
    assert (tmp_path / "notes.txt").exists()


def test_failed_backup_leaves_the_directory_unchanged(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.look()
    node.parts = 1
    with pytest.raises(BackupError, match="the disk fails"):
        node.look(HOUR_S)
    assert len(list(tmp_path.iterdir())) == 1
    assert node.metrics.backup_seconds == T0


def test_only_the_output_of_the_filter_is_stored(tmp_path):
    node = Node(tmp_path, backup_filter="base64 --wrap '0'")
    node.padding = os.urandom(MIB)  # more than a pipe holds
    node.look()
    (stored,) = tmp_path.iterdir()
    assert stored.stat().st_mode & 0o777 == 0o600
    decoded = base64.b64decode(stored.read_bytes(), validate=True)
    assert decoded[-MIB:] == node.padding
    assert verify_backup(Reader(io.BytesIO(decoded[:-MIB]))).head.records == content_of(machine().store).records


@pytest.mark.parametrize(
    ("command", "said"),
    [
        ("no-such-program -R recipients", "cannot start 'no-such-program': No such file"),
        ("sh -c 'cat; exit 3'", "exited with status 3"),
        ("sh -c 'exit 4'", "exited with status 4"),
        ("head -c 100", "exited before it had read the whole backup"),
        ("sh -c 'cat >/dev/null'", "wrote nothing"),
    ],
)
def test_failed_filter_displaces_no_backup(tmp_path, command, said):
    Node(tmp_path).look()
    before = list(tmp_path.iterdir())
    node = Node(tmp_path, backup_filter=command, backups_kept=1)
    node.padding = bytes(MIB)
    with pytest.raises(BackupError, match=f"backup_filter {said}"):
        node.look(HOUR_S)
    assert list(tmp_path.iterdir()) == before


@pytest.mark.parametrize("command", ["no-such-program | base64; echo header", "dd bs=1 count=20"])
def test_small_backup_that_the_filter_has_not_read_is_not_stored(tmp_path, command):
    """The backup fits into the pipe, so every write succeeds."""
    with pytest.raises(BackupError, match="before it had read the whole backup"):
        Node(tmp_path, backup_filter=f"sh -c '{command}'").look()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("reads", ["true", "cat"], ids=["before reading", "before exiting"])
def test_stalled_filter_is_killed_with_its_children(tmp_path, monkeypatch, reads):
    child_file = tmp_path / "child"
    node = Node(tmp_path, backup_filter=f"sh -c 'sleep 600 & echo $! >{child_file}; {reads}; wait'")
    node.padding = bytes(MIB)
    write = backup_filter.BackupFilter.write

    def write_once_started(self, part):
        eventually(lambda: child_file.exists() and child_file.read_text(), within_seconds=HANG_SECONDS, what="a child")
        write(self, part)

    monkeypatch.setattr(backup_filter.BackupFilter, "write", write_once_started)
    monkeypatch.setattr(backup_filter, "TIMEOUT_S", 0.5)
    with pytest.raises(BackupError, match="backup_filter has stalled"):
        node.look()
    assert list(tmp_path.iterdir()) == [child_file]

    def has_ended():
        try:
            return psutil.Process(int(child_file.read_text())).status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    eventually(has_ended, within_seconds=HANG_SECONDS, what="the end of the child")


def test_backup_that_fails_in_front_of_a_filter_is_not_published(tmp_path):
    node = Node(tmp_path, backup_filter="cat")
    node.parts = 1
    with pytest.raises(BackupError, match="the disk fails"):
        node.look()
    assert list(tmp_path.iterdir()) == []


def test_fails_below_the_low_disk_threshold(tmp_path: Path) -> None:
    node = Node(tmp_path, disk_low_mib=1 << 30)
    with pytest.raises(BackupError, match="MiB are free"):
        node.look()
    assert list(tmp_path.iterdir()) == []


def test_full_disk_deletes_only_backups_due_for_rotation(tmp_path: Path) -> None:
    node = Node(tmp_path)
    for _ in range(3):
        node.look(HOUR_S)
    others = sorted(tmp_path.iterdir())[1:]
    full = Node(tmp_path, disk_low_mib=1 << 30)
    for _ in range(2):
        with pytest.raises(BackupError, match=r"no more backups can be deleted \(backups_kept = 3\)"):
            full.look(5 * HOUR_S)
        assert sorted(tmp_path.iterdir()) == others
    last = Node(tmp_path, disk_low_mib=1 << 30, backups_kept=1)
    for _ in range(2):
        with pytest.raises(BackupError, match=r"no more backups can be deleted \(backups_kept = 1\)"):
            last.look(5 * HOUR_S)
        assert sorted(tmp_path.iterdir()) == others[1:]


@needs_root
def test_deletes_only_enough_backups_to_fit_the_next(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", 5 * MIB) as folder:
        for day in range(1, 5):
            (folder / f"runstate-2026010{day}T000000Z-n3-0123abcd.backup").write_bytes(bytes(MIB))
        node = Node(folder, backups_kept=3)
        fill(folder, MIB // 2)
        node.parts = 1
        with pytest.raises(BackupError, match="the disk fails"):
            node.look()
        assert len(written(folder)) == 3
        node.parts = 1_000_000
        assert node.look() == ["n3", "n3", "n2"]
        assert free_bytes(folder) > MIB


def test_hung_directory_times_out_and_blocks_one_thread(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node, answers = Node(tmp_path), threading.Event()
    monkeypatch.setattr(backup_scheduler, "STALLED_S", 0.05)
    monkeypatch.setattr(node.backups, "_scan", answers.wait)
    for _ in range(3):
        with pytest.raises(TimeoutError):
            node.look()
    assert [thread.name for thread in threading.enumerate()].count("backup") == 1
    answers.set()


def test_scheduler_logs_a_failed_backup(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    node = Node(tmp_path / "not mounted")

    async def scenario() -> None:
        running = asyncio.create_task(node.backups.run())
        async with asyncio.timeout(10):
            while not caplog.records:
                await asyncio.sleep(0.001)
        running.cancel()

    asyncio.run(scenario())
    assert "failed to write a backup to" in caplog.text


def test_future_dated_backups_do_not_block_new_ones(tmp_path: Path) -> None:
    for day in range(1, 4):
        (tmp_path / f"runstate-2090010{day}T000000Z-n3-0123abcd.backup").touch()
    node = Node(tmp_path)
    assert node.look() == ["n2", "n3", "n3"]
    assert node.look(HOUR_S) == ["n2", "n2", "n3"]


def test_clusters_sharing_a_directory_keep_separate_backups(tmp_path: Path) -> None:
    one, other = Node(tmp_path), Node(tmp_path)
    other.cluster_id = "4567cdef" * 4
    one.look()
    assert len(other.look()) == 2
    for _ in range(4):
        one.look(HOUR_S)
    assert len(written(tmp_path)) == 3 + 1
