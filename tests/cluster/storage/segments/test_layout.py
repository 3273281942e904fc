"""Finished records move into segments, and the space of changed and deleted ones is reclaimed."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from runstate_cluster.storage import snapshot_loader
from runstate_cluster.storage.segments import layout
from runstate_cluster.storage.segments.format import SLOTS, fingerprint_source, read_columns
from runstate_cluster.storage.segments.layout import RECORDS_PER_SEGMENT, SEGMENT, SEGMENT_BYTES
from runstate_cluster.storage.snapshot import REORGANIZED, REORGANIZING, Snapshot
from runstate_cluster.storage.snapshot_directory import SnapshotDirectory
from runstate_cluster.storage.snapshot_format import FIRST_NAME, META_KEY, SnapshotError
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import READY, id_of
from runstate_statemachine.store import snapshot as store_snapshot
from runstate_statemachine.store.tables import Store
from tests.cluster.support.segments import WALL_MS, SegmentedNode, assert_equal, in_segments, new_machine, task
from tests.cluster.support.snapshots import OWNER
from tests.statemachine.support.state import derived

pytestmark = pytest.mark.slow


@pytest.fixture
def node(tmp_path: Path) -> Iterator[SegmentedNode]:
    node = SegmentedNode(tmp_path / "image")
    yield node
    node.close()


def in_memory(store: Store) -> Store:
    copy = Store()
    copy.load(store.dump())
    return copy


def reserved_keys(node: SegmentedNode) -> list[bytes]:
    return [key for key, _ in node.file.reader().after(b"", 1 << 30) if key < FIRST_NAME]


def forbid_decoding(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_snapshot.Loader, "add_located", lambda *_: pytest.fail("a segment was decoded"))


def test_finished_records_leave_memory_and_stay_out_after_a_restart(
    node: SegmentedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.change([*map(task, range(1, 2 * SLOTS + 1)), task(9000, READY)])
    expected = in_memory(node.machine.store)
    node.step()
    node.step()
    assert in_segments(node.machine.store) == 0  # committed, but the store has not been told yet
    node.step()
    assert in_segments(node.machine.store) == 2 * SLOTS
    forbid_decoding(monkeypatch)
    node.restart()
    assert in_segments(node.machine.store) == node.metrics.image_segment_records == 2 * SLOTS
    assert_equal(node.machine.store, expected)


def test_records_that_share_their_run_and_purge_time_are_indexed_alike(node: SegmentedNode) -> None:
    node.change(replace(task(number, runs=1), forget_at_ms=WALL_MS) for number in range(1, 3 * SLOTS))
    node.write()
    node.change(delete=[1, SLOTS + 7])
    node.write()
    expected = node.machine.store
    records, indexes = expected.dump(), derived(expected)
    node.restart()
    assert (node.machine.store.dump(), derived(node.machine.store)) == (records, indexes)
    assert len(node.machine.store.due["wall"]) == len(expected.due["wall"])


def test_level_1_writes_no_segments(tmp_path: Path) -> None:
    node = SegmentedNode(tmp_path, new_machine(level=1))
    node.change(map(task, range(1, 600)))
    node.settle()
    assert reserved_keys(node) == [META_KEY]
    assert node.snapshot.meta is not None
    assert node.snapshot.meta.values.format == 1
    node.close()


def test_a_trickle_of_work_fills_whole_segments(node: SegmentedNode) -> None:
    for first in range(1, 10_000, 20):
        node.change(map(task, range(first, first + 20)))
        node.write()
    sizes = [head.slots for head in node.heads()]
    assert set(sizes[SLOTS // RECORDS_PER_SEGMENT :]) == {SLOTS}
    assert sum(sizes) > 10_000 - SLOTS


def test_large_results_make_short_segments(node: SegmentedNode) -> None:
    node.change(task(number, result=b"7" * 60_000) for number in range(1, 21))
    node.write()
    assert in_segments(node.machine.store) == 20
    assert max(head.written_bytes for head in node.heads()) < SEGMENT_BYTES + 61_000


def test_a_rolled_back_change_returns_the_record_to_its_segment(node: SegmentedNode) -> None:
    node.change(map(task, range(1, 11)))
    node.write()
    store = node.machine.store
    store.rows(MESSAGES).delete(id_of(1))
    store.undo(0, 0)
    node.change()
    node.write()
    assert in_segments(store) == 10
    assert [head.removed for head in node.heads()] == [b""]


@pytest.mark.parametrize("change", ["delete", "update", "reopen"])
def test_pending_record_can_change_in_the_write_that_fills_its_segment(node: SegmentedNode, change: str) -> None:
    last = 9000  # its name sorts after those that fill the segment
    node.change([task(last)])
    node.write()
    assert node.heads() == []
    node.change(map(task, range(1, SLOTS + 1)))
    if change == "delete":
        node.change(delete=[last])
    else:
        node.change([task(last, result=b'"new"') if change == "update" else task(last, READY)])
    expected = in_memory(node.machine.store)
    node.settle()
    assert_equal(node.machine.store, expected)
    node.restart()
    assert_equal(node.machine.store, expected)


def test_sparse_segments_are_merged_and_empty_ones_deleted(node: SegmentedNode) -> None:
    numbers = range(1, 8 * SLOTS + 1)
    node.change(map(task, numbers))
    node.write()
    node.change(delete=[number for number in numbers if number % 8])
    node.write()
    node.restart()  # the sparse segments must not be forgotten
    node.settle()
    assert len(node.heads()) <= 2
    assert sum(head.slots for head in node.heads()) == SLOTS
    node.change(delete=numbers[7::8])
    node.write()
    assert reserved_keys(node) == [META_KEY]


def test_the_file_stops_growing_when_records_are_purged_as_fast_as_they_finish(node: SegmentedNode) -> None:
    sizes, kept, step = [], 3000, 300
    for first in range(1, 5 * kept, step):
        node.change(map(task, range(first, first + step)), range(max(1, first - kept), first - kept + step))
        node.write()
        node.write()
        sizes.append(node.file_path.stat().st_size)
    assert sizes[-1] < 1.25 * sizes[2 * kept // step]


def test_a_reader_keeps_its_records_while_their_segments_are_deleted(node: SegmentedNode) -> None:
    node.change(map(task, range(1, 600)))
    node.write()
    expected = sorted(store_snapshot.records_of(node.machine.store))
    _, reader = node.snapshot.reader()
    for turn in range(3):
        node.change(task(number, result=b"%d" % turn) for number in range(1, 600))
        node.settle()
    assert sorted((name, stored[16:]) for name, stored in reader.take(1 << 30)) == expected


def test_a_received_snapshot_is_written_in_segments(node: SegmentedNode, tmp_path: Path) -> None:
    node.change(map(task, range(1, 1001)))
    node.write()
    meta, reader = node.snapshot.reader()
    draft = Snapshot("image-1", SnapshotDirectory(tmp_path / "other").open("image-1", draft=True), OWNER)
    while records := reader.take(50_000):
        draft.fill(records, meta.values)
    draft.finish(meta)
    draft.close()
    other = SegmentedNode(tmp_path / "other")
    assert in_segments(other.machine.store) > 950
    assert_equal(other.machine.store, node.machine.store)
    other.close()


def test_columns_of_another_build_are_ignored_and_then_replaced(
    node: SegmentedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as earlier:
        earlier.setattr(layout, "BUILD", b"earlier")
        earlier.setattr(layout, "encode_columns", lambda *_: b"columns of other indexes")
        node.change(map(task, range(1, 2 * SLOTS + 1)))
        node.write()
        node.change(delete=[5])
        node.write()
    expected = in_memory(node.machine.store)
    node.restart()
    assert in_segments(node.machine.store) == 2 * SLOTS - 1
    assert_equal(node.machine.store, expected)
    node.settle()
    assert {head.build for head in node.heads()} == {snapshot_loader.BUILD}
    assert all(read_columns(node.file.reader(), head) for head in node.heads())
    forbid_decoding(monkeypatch)
    node.restart()
    assert_equal(node.machine.store, expected)


def test_build_fingerprints_match_only_for_identical_source(tmp_path: Path) -> None:
    (tmp_path / "tables.pyc").write_bytes(b"compiled")
    assert fingerprint_source(tmp_path) != fingerprint_source(tmp_path)
    (tmp_path / "tables.py").write_text("one index")
    first = fingerprint_source(tmp_path)
    assert fingerprint_source(tmp_path) == first
    (tmp_path / "tables.py").write_text("another index")
    assert fingerprint_source(tmp_path) != first


# ---------------------------------------------------------------------- loose finished records


@pytest.fixture
def loose(node: SegmentedNode) -> Store:
    """Give the node 1,000 loose finished tasks, and return a copy of its store."""
    node.has_room = False
    node.change(map(task, range(1, 1001)))
    node.write()
    node.has_room = True
    return in_memory(node.machine.store)


def test_migration_waits_for_free_disk_space(node: SegmentedNode, loose: Store) -> None:
    node.has_room = False
    for _ in range(5):
        node.write()
    assert (node.heads(), node.metrics.image_reorganizing) == ([], 1)
    node.has_room = True
    node.write()
    assert 0 < in_segments(node.machine.store) < 200  # one bounded step
    node.settle()
    assert in_segments(node.machine.store) > 950
    assert node.metrics.image_reorganizing == 0
    assert_equal(node.machine.store, loose)


@pytest.mark.parametrize("point", [SEGMENT, REORGANIZING, REORGANIZED])
def test_an_interrupted_migration_loses_nothing_and_continues(node: SegmentedNode, loose: Store, point: str) -> None:
    def fail(_: str) -> None:
        raise OSError(28, "No space left on device")

    for _ in range(3):
        node.points.arm(point, fail, 2)
        with pytest.raises((SnapshotError, OSError), match="No space left"):
            node.settle()
        node.restart()
        assert_equal(node.machine.store, loose)
    node.settle()
    node.restart()
    assert in_segments(node.machine.store) > 950
    assert_equal(node.machine.store, loose)
