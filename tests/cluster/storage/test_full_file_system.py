"""The WAL and the snapshot keep their durable data whichever write hits a full file system."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.harness.tmpfs import MIB, clear, fill, free_bytes
from runstate_cluster.replica.disk_monitor import LocalDisk
from runstate_cluster.runtime.filesystem import write_durably
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_directory import SnapshotDirectory
from runstate_cluster.storage.snapshot_format import SnapshotError
from runstate_cluster.wal.log import Wal, WalError, WalIdentity
from runstate_statemachine.machine import Machine
from runstate_statemachine.schema.log_entry import decode_entry, encode_entry, genesis_entry
from tests.cluster_simulation.harness.cluster import SimulatedCluster
from tests.small_disk import needs_root, small_disk

pytestmark = [pytest.mark.slow, needs_root]

PAGE = 4096
OWNER = WalIdentity("full", "n1", 7)
GENESIS = genesis_entry("full", {"n1": 7}, 0, bytes(16))


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    with small_disk(tmp_path / "disk", 48 * MIB) as path:
        yield path


def test_wal_keeps_durable_entries_on_a_full_disk(disk: Path) -> None:
    """Space runs out at each page of a commit in turn."""
    path = str(disk / "journal")
    journal = Wal.create(path, OWNER, GENESIS)
    refused = 0
    for pages in range(0, 400, 13):
        durable = journal.last_index
        fill(disk, pages * PAGE)
        failed = None
        for _ in range(40):
            journal.add(bytes((32,)) + bytes(40_000), journal.last_index + 1, 1)
            try:
                journal.sync()
            except WalError as error:
                failed = error
                break
            durable = journal.last_index
        if failed is not None:
            refused += 1
            assert "No space left" in str(failed)
            assert "Free some space" in str(failed)
            with pytest.raises(WalError):
                journal.term_at(1)  # the durable state is unknown, so the WAL rejects all calls
        journal.close()
        clear(disk)
        journal = Wal(path)
        assert journal.last_index == durable
        journal.deleteEntriesTo(journal.last_index - 1)  # compaction frees space
        journal.sync()
    journal.close()
    assert refused > 10, "inconclusive: too few writes failed"


def test_snapshot_keeps_its_previous_version_on_a_full_disk(disk: Path) -> None:
    folder = SnapshotDirectory(disk / "image")
    machine = Machine()
    machine.apply(1, decode_entry(GENESIS))
    image = Snapshot("image-1", folder.open("image-1"), OWNER)
    image.write(machine.freeze(), 1, 1)
    index, refused = 1, 0
    for pages in range(0, 120, 5):
        fill(disk, pages * PAGE)
        operations = [SimulatedCluster.operation(b"%d-%d" % (index, number)) for number in range(300)]
        entry = encode_entry(0, 0, bytes(16), operations, [("", 0, number) for number in range(300)])
        machine.apply(index + 1, decode_entry(entry))
        frozen = machine.freeze()
        changed = dict(frozen.dirty)
        said = None
        try:
            image.write(frozen, index + 1, 1)
        except SnapshotError as error:
            said = str(error)
        clear(disk)
        if said is not None:
            refused += 1
            # LMDB reports a short write as an I/O error
            assert "No space left" in said or "Input/output error" in said, said
            assert "Free some space" in said
            image.close()
            image = Snapshot("image-1", folder.open("image-1"), OWNER)
            assert image.index == index
            frozen.dirty.update(changed)
            image.write(frozen, index + 1, 1)
        index += 1
    image.close()
    again = Snapshot("image-1", folder.open("image-1"), OWNER)
    assert again.index == index
    again.close()
    assert refused > 5, "inconclusive: too few writes failed"


def test_write_durably_keeps_the_old_file_on_a_full_disk(disk: Path) -> None:
    file = disk / "identity.json"
    write_durably(file, b"old")
    fill(disk, 0)
    with pytest.raises(OSError, match="No space left"):
        write_durably(file, b"n" * PAGE)
    assert file.read_bytes() == b"old"
    clear(disk)
    write_durably(file, b"new")
    assert file.read_bytes() == b"new"


def test_ballast_reserves_real_disk_space(disk: Path) -> None:
    local = LocalDisk(disk, 8 * MIB)
    before = free_bytes(disk)
    local.make_ballast()
    assert before - 9 * MIB < free_bytes(disk) <= before - 8 * MIB
    fill(disk, 0)
    local.release_ballast()
    assert free_bytes(disk) >= 8 * MIB
    fill(disk, 7 * MIB)
    with pytest.raises(OSError, match="No space left"):
        local.make_ballast()
    assert free_bytes(disk) >= 7 * MIB  # a partial file would only waste space
