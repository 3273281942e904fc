"""At startup a node reconciles its snapshot and WAL, or refuses to start and gives the remedy."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from runstate_cluster.runtime.disk_thread import DiskThread
from runstate_cluster.runtime.interfaces import InstallMark
from runstate_cluster.storage.crash_recovery import SnapshotResources, next_name, recover
from runstate_cluster.storage.lmdb_file import LmdbFile
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_directory import CURRENT_FILE, SnapshotDirectory
from runstate_cluster.storage.snapshot_format import SnapshotError
from runstate_cluster.wal.log import Wal
from runstate_statemachine.machine import Machine
from tests.cluster.storage.test_snapshot_loader import threaded
from tests.cluster.support.snapshots import OWNER, history, run, same

pytestmark = pytest.mark.slow

LOG = history()
TERM = 2
REPLACE_NODE = "start the node with an empty one and run `runstate node admit`"


class Node:
    """A data directory on which a node is started repeatedly."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.images = SnapshotDirectory(path / "image")
        Wal.create(str(path / "journal"), OWNER, LOG[0][1]).close()
        self.change(lambda journal: self.write(journal, len(LOG)))

    def journal(self) -> Wal:
        return Wal(str(self.path / "journal"))

    def change(self, act: object) -> None:
        journal = self.journal()
        act(journal)  # type: ignore[operator]
        journal.sync()
        journal.close()

    @staticmethod
    def write(journal: Wal, last: int) -> None:
        if journal.getCurrentTerm() < TERM:
            journal.setCurrentTerm(TERM, None)
        for index in range(journal.last_index + 1, last + 1):
            journal.add(b"\x20" + LOG[index - 1][1], index, TERM)

    def image(self, name: str, index: int, owner: object = OWNER) -> Snapshot:
        """Write a snapshot of the first entries to the named directory, without making it current."""
        image = Snapshot(name, self.images.open(name), owner)  # type: ignore[arg-type]
        machine = Machine()
        machine.freeze()
        image.write(run(machine, LOG[:index]).freeze(), index, TERM)
        image.close()
        return image

    def current(self, name: str, index: int) -> None:
        self.image(name, index)
        self.images.switch(name)

    def start(self) -> tuple[Machine, Snapshot, Wal]:
        """Run startup recovery and apply the rest of the log. Startup errors propagate."""
        journal, machine = self.journal(), Machine()

        async def scenario(worker: DiskThread) -> Snapshot:
            return await recover(journal, SnapshotResources(self.images, worker, OWNER), machine)

        try:
            image = threaded(scenario)
        except BaseException:
            journal.close()
            raise
        image.close()
        return machine, image, journal

    def refusal(self) -> str:
        with pytest.raises(SnapshotError) as raised:
            self.start()
        return str(raised.value)


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


def mark(node: Node, image: Snapshot) -> InstallMark:
    meta = image.meta
    assert meta is not None
    return InstallMark(meta.index, meta.term, b"\x20" + LOG[meta.index - 1][1], meta.content, image.name)


def test_new_node_creates_an_empty_snapshot(node: Node) -> None:
    machine, image, journal = node.start()
    assert (image.index, machine.index, node.images.current()) == (0, 0, "image-1")
    journal.close()
    machine, image, journal = node.start()
    assert (image.index, node.images.names()) == (0, ["image-1"])
    journal.close()


def test_empty_snapshot_is_synced_before_it_becomes_current(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """The file is created without a sync. After a power loss it could be empty, and would be rejected."""
    done = list[str]()
    flush, switch = LmdbFile.flush, SnapshotDirectory.switch
    monkeypatch.setattr(LmdbFile, "flush", lambda file: (done.append("flush"), flush(file)))
    monkeypatch.setattr(SnapshotDirectory, "switch", lambda folder, name: (done.append("switch"), switch(folder, name)))
    _, image, journal = node.start()
    assert done == ["flush", "switch"]
    journal.close()
    assert image.index == 0


def test_node_resumes_from_its_snapshot(node: Node) -> None:
    node.current("image-1", 30)
    node.change(lambda journal: journal.deleteEntriesTo(20))
    machine, image, journal = node.start()
    assert (image.index, journal.first_index, journal.last_index) == (30, 21, len(LOG))
    assert same(machine, run(Machine(), LOG[:30]))
    assert same(run(machine, LOG[30:]), run(Machine(), LOG))
    assert machine.store.dirty is not None
    journal.close()


def test_removes_leftover_snapshots(node: Node) -> None:
    node.current("image-3", 30)
    node.image("image-2", 10)
    (node.path / "image" / "image-4").mkdir()
    assert next_name(node.images) == "image-5"
    _, _, journal = node.start()
    journal.close()
    assert node.images.names() == ["image-3"]


# ---------------------------------------------------------------------- an interrupted install


def test_install_interrupted_before_the_switch_is_discarded(node: Node) -> None:
    node.current("image-1", 10)
    new = node.image("image-2", 40)
    node.change(lambda journal: (journal.deleteEntriesFrom(20), journal.set_mark(mark(node, new))))
    machine, image, journal = node.start()
    assert (image.index, machine.index, journal.last_index, journal.mark) == (10, 10, 20, None)
    assert node.images.names() == ["image-1"]
    journal.close()


def test_install_interrupted_after_the_switch_is_completed(node: Node) -> None:
    new = node.image("image-2", 40)
    node.change(lambda journal: (journal.deleteEntriesFrom(20), journal.set_mark(mark(node, new))))
    node.images.switch("image-2")
    for _ in range(2):
        machine, image, journal = node.start()
        assert (image.index, journal.first_index, journal.last_index, journal.mark) == (40, 40, 40, None)
        assert journal[0] == (b"\x20" + LOG[39][1], 40, TERM)
        assert same(machine, run(Machine(), LOG[:40]))
        journal.close()


def test_completing_an_install_keeps_a_matching_log(node: Node) -> None:
    new = node.image("image-2", 30)
    node.change(lambda journal: journal.set_mark(mark(node, new)))
    node.images.switch("image-2")
    machine, _, journal = node.start()
    assert (journal.first_index, journal.last_index, journal.mark) == (1, len(LOG), None)
    assert same(run(machine, LOG[30:]), run(Machine(), LOG))
    journal.close()


def test_rejects_a_snapshot_that_differs_from_the_install_mark(node: Node) -> None:
    new = node.image("image-2", 40)
    wrong = msgspec.structs.replace(mark(node, new), content=b"x" * 16)
    node.change(lambda journal: (journal.deleteEntriesFrom(20), journal.set_mark(wrong)))
    node.images.switch("image-2")
    assert "is not the snapshot that was installed there at index 40" in node.refusal()


# ---------------------------------------------------------------------- mismatched snapshot and WAL


def test_rejects_a_compacted_log_without_a_snapshot(node: Node) -> None:
    node.change(lambda journal: journal.deleteEntriesTo(20))
    said = node.refusal()
    assert "the log starts at entry 21, but no snapshot covers the earlier entries" in said
    assert REPLACE_NODE in said


@pytest.mark.parametrize(("first", "last", "index"), [(20, 30, 10), (1, 30, 40)])
def test_rejects_a_snapshot_that_ends_outside_the_log(node: Node, first: int, last: int, index: int) -> None:
    node.current("image-1", index)
    node.change(lambda journal: (journal.deleteEntriesFrom(last), journal.deleteEntriesTo(first - 1)))
    said = node.refusal()
    assert f"the snapshot ends at entry {index} of term 2, which is not in the log (entries" in said
    assert REPLACE_NODE in said  # even with a complete log, because the log may be outdated


def test_rejects_a_snapshot_whose_last_entry_conflicts_with_the_log(node: Node) -> None:
    node.current("image-1", 30)

    def rewrite(journal: Wal) -> None:
        journal.deleteEntriesFrom(25)
        journal.setCurrentTerm(TERM + 1, None)
        for index in range(26, 41):
            journal.add(b"\x01", index, TERM + 1)

    node.change(rewrite)
    assert "the snapshot and the WAL do not match" in node.refusal()


def test_rejects_an_unreadable_snapshot(node: Node) -> None:
    node.current("image-1", 30)
    data = node.path / "image" / "image-1" / "data.mdb"
    data.write_bytes(data.read_bytes()[:8192])
    assert "move `image/` out of the data directory" in node.refusal()
    node.change(lambda journal: journal.deleteEntriesTo(10))
    assert REPLACE_NODE in node.refusal()


def test_missing_current_file_is_accepted_only_with_a_complete_log(node: Node) -> None:
    node.current("image-1", 30)
    (node.path / "image" / CURRENT_FILE).unlink()
    machine, image, journal = node.start()
    assert (image.index, machine.index, journal.first_index) == (0, 0, 1)
    journal.deleteEntriesTo(10)
    journal.sync()
    journal.close()
    (node.path / "image" / CURRENT_FILE).unlink()
    assert "no snapshot covers the earlier entries" in node.refusal()


def test_rejects_another_nodes_snapshot(node: Node) -> None:
    node.image("image-1", 30, msgspec.structs.replace(OWNER, node_id="n2"))
    node.images.switch("image-1")
    assert "the snapshot belongs to" in node.refusal()
