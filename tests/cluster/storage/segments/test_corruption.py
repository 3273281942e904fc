"""Corruption of a segment is detected or harmless. It never yields a wrong record or an INTERNAL outcome."""

import shutil
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from runstate_cluster.storage.segments.format import BODY, COLUMNS, HEAD, key_of
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_copy import read_records
from runstate_cluster.storage.snapshot_directory import SnapshotDirectory
from runstate_cluster.storage.snapshot_format import SnapshotError
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import id_of
from runstate_statemachine.schema.log_entry import decode_entry, encode_entry
from tests.cluster.support.segments import WALL_MS, SegmentedNode, Stopped, assert_equal, task
from tests.cluster.support.snapshots import OWNER

MARKED_RESULT = b'"a result to corrupt"'


@pytest.fixture
def node(tmp_path: Path) -> Iterator[SegmentedNode]:
    """A node with one segment of 40 tasks, of which one is deleted and number 7 has MARKED_RESULT."""
    node = SegmentedNode(tmp_path / "image")
    node.change(task(number, result=MARKED_RESULT if number == 7 else b"1") for number in range(1, 41))
    node.write()
    node.change(delete=[3])
    node.settle()
    yield node
    node.close()


def flip(path: Path, offset: int, bit: int = 0) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        (byte,) = file.read(1)
        file.seek(offset)
        file.write(bytes([byte ^ 1 << bit]))


def corrupt_result(node: SegmentedNode) -> None:
    flip(node.file_path, node.file_path.read_bytes().index(MARKED_RESULT) + 5)


@pytest.mark.parametrize("part", [HEAD, BODY, COLUMNS])
def test_a_flipped_bit_in_any_part_is_detected_at_startup(node: SegmentedNode, tmp_path: Path, part: bytes) -> None:
    random, value = Random(1), node.file.reader().get(key_of(part, 1))
    assert value is not None
    for number in range(15):
        copy = shutil.copytree(tmp_path / "image", tmp_path / f"copy-{number}")
        path, offset = copy / "image-1" / "data.mdb", random.randrange(len(value))
        data, start = path.read_bytes(), -1
        while (start := data.find(value, start + 1)) >= 0:  # free pages may hold old copies
            flip(path, start + offset, number % 8)
        with pytest.raises(SnapshotError, match="segment 1 of the snapshot is corrupt"):
            SegmentedNode(copy)


@pytest.mark.parametrize("part", [HEAD, BODY, COLUMNS])
def test_a_missing_part_is_detected_at_startup(node: SegmentedNode, part: bytes) -> None:
    with node.file.transaction() as transaction:
        transaction.delete(key_of(part, 1))
    with pytest.raises(SnapshotError, match="corrupt"):
        node.restart()


@pytest.mark.slow
def test_a_flipped_bit_anywhere_in_the_file_is_detected_or_harmless(node: SegmentedNode, tmp_path: Path) -> None:
    random, data, detected = Random(2), node.file_path.read_bytes(), 0
    # A flip in LMDB's two meta pages can select the previous commit, which crash recovery completes from the WAL.
    used = [offset for offset in range(8192, len(data)) if data[offset]]
    for number in range(200):
        copy = shutil.copytree(tmp_path / "image", tmp_path / f"copy-{number}")
        flip(copy / "image-1" / "data.mdb", random.choice(used), random.randrange(8))
        try:
            started = SegmentedNode(copy)
        except SnapshotError:
            detected += 1
        else:
            assert_equal(started.machine.store, node.machine.store)
            started.close()
    assert detected > 50


def test_reading_a_record_that_was_corrupted_after_startup_stops_the_node(node: SegmentedNode) -> None:
    corrupt_result(node)
    rows = node.machine.store.rows(MESSAGES)
    assert rows[id_of(8)] == task(8, result=b"1")
    with pytest.raises(Stopped, match=r"hash mismatch in record 6\. .*Move the data directory aside"):
        rows.get(id_of(7))


def test_a_failed_read_escapes_from_apply_instead_of_becoming_an_outcome(node: SegmentedNode) -> None:
    corrupt_result(node)
    node.snapshot.source.on_failure = lambda _: None
    purge = encode_entry(0, WALL_MS + 60_000, bytes(16), [], [])
    with pytest.raises(SnapshotError, match="hash mismatch"):
        node.machine.apply(node.machine.index + 1, decode_entry(purge))
    assert node.machine.internal_errors == 0


def test_a_locator_of_another_record_stops_the_node(node: SegmentedNode) -> None:
    records = node.machine.store.rows(MESSAGES)._records
    dict.__setitem__(records, id_of(1), dict.__getitem__(records, id_of(2)))
    with pytest.raises(Stopped, match="leads to another record"):
        records[id_of(1)]


def test_a_corrupt_segment_is_not_sent_or_backed_up(node: SegmentedNode) -> None:
    corrupt_result(node)
    with pytest.raises(SnapshotError, match="checksum mismatch"):
        node.snapshot.reader()[1].take(1 << 30)


def test_a_record_that_was_corrupted_in_transit_is_rejected(node: SegmentedNode, tmp_path: Path) -> None:
    meta, reader = node.snapshot.reader()
    records = [(name, stored.replace(MARKED_RESULT, MARKED_RESULT.upper())) for name, stored in reader.take(1 << 30)]
    draft = Snapshot("image-1", SnapshotDirectory(tmp_path / "other").open("image-1", draft=True), OWNER)
    draft.fill(records, meta.values)
    draft.finish(meta)
    draft.close()
    with pytest.raises(SnapshotError, match="hash mismatch"):
        SegmentedNode(tmp_path / "other")


def test_inspection_yields_the_intact_records_of_a_corrupt_segment(node: SegmentedNode, tmp_path: Path) -> None:
    SnapshotDirectory(tmp_path / "image").switch("image-1")
    corrupt_result(node)
    tables: list[str] = []
    with pytest.raises(SnapshotError, match="skipped 1 corrupt record"):
        tables.extend(table for _, table, _ in read_records(tmp_path / "image"))
    assert tables.count("messages") == 38
