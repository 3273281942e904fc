"""All records of a service's ended requests leave memory, and a restart does not make the store larger."""

import gc
import tracemalloc
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from runstate_cluster.storage import snapshot_loader
from runstate_cluster.storage.segments import source
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_directory import SnapshotDirectory
from runstate_statemachine.runs.handlers import ListScopes
from runstate_statemachine.runs.state import DEPTH_MAX
from runstate_statemachine.store.tables import Store
from tests.cluster.support.segments import SegmentedNode, assert_equal, in_segments
from tests.cluster.support.service_requests import ServiceNode
from tests.cluster.support.snapshots import OWNER

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
FROM_LEVEL_2 = {"messages", "once"}
FROM_LEVEL_4 = {"scopes", "groups", "group_members", "run_spending", "budget_keys"}


@pytest.fixture
def served(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[ServiceNode]:
    """A node at the feature level of the parameter, with 40 ended requests."""
    served = ServiceNode(tmp_path / "image", request.param)
    with closing(served.node):
        served.service.serve(40)
        served.wait(HOUR_MS)
        served.node.settle()
        yield served


def segment_tables(node: SegmentedNode) -> set[str]:
    return {head.table for head in node.heads()}


@pytest.mark.parametrize("served", [3], indirect=True)
def test_runs_groups_and_spending_move_into_segments_once_the_level_is_4(served: ServiceNode) -> None:
    node = served.node
    assert segment_tables(node) == FROM_LEVEL_2
    node.restart()
    node.settle()
    assert segment_tables(node) == FROM_LEVEL_2

    served.do("cluster.raise-feature-level", feature_level=4, spoken=dict.fromkeys(node.machine.member_ids(), 4))
    expected = Store()
    expected.load(node.machine.store.dump())
    node.settle()
    assert segment_tables(node) == FROM_LEVEL_2 | FROM_LEVEL_4
    assert in_segments(node.machine.store) == 21 * 40
    node.restart()
    assert_equal(node.machine.store, expected)


@pytest.mark.parametrize(
    ("served", "tables"), [(3, FROM_LEVEL_2), (4, FROM_LEVEL_2 | FROM_LEVEL_4)], indirect=["served"], ids=["3", "4"]
)
def test_received_snapshot_has_the_segments_of_its_level(served: ServiceNode, tables: set[str], tmp_path: Path) -> None:
    meta, reader = served.node.snapshot.reader()
    with closing(Snapshot("image-1", SnapshotDirectory(tmp_path / "new").open("image-1", draft=True), OWNER)) as draft:
        draft.fill(reader.take(1 << 30), meta.values)
        draft.finish(meta)
    with closing(SegmentedNode(tmp_path / "new")) as node:
        assert segment_tables(node) == tables


def count_reads(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the records that are read from segments from now on, by table."""
    reads, read = Counter[str](), source._read

    def counting(reader: Any, table: Any, *place: Any) -> Any:
        reads[table.name] += 1
        return read(reader, table, *place)

    monkeypatch.setattr(source, "_read", counting)
    return reads


@pytest.mark.parametrize("served", [4], indirect=True)
def test_metered_call_reads_each_total_of_its_run_from_disk_once(
    served: ServiceNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs = served.service.start(60)
    served.service.call_model(runs)
    served.node.settle()
    reads = count_reads(monkeypatch)
    served.service.call_model(runs[:1])
    assert reads == {"budget_keys": 1, "run_spending": 2}


def test_list_of_deeply_nested_runs_reads_each_from_disk_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    served = ServiceNode(tmp_path)
    with closing(served.node) as node:
        path = [served.service.root]
        while len(path) < DEPTH_MAX:
            path.append(served.do("scopes.create", parent_id=path[-1])["id"])
        for run in reversed(path):
            served.do("scopes.complete", scope_id=run)
        served.wait(HOUR_MS)
        node.settle()
        node.restart()
        reads = count_reads(monkeypatch)
        assert not node.machine.query("scopes.list", ListScopes(tag="a=b"), served.space, served.actor).scopes
        assert reads == {"scopes": DEPTH_MAX}


def traced_bytes() -> int:
    gc.collect()
    return tracemalloc.get_traced_memory()[0]


@pytest.mark.parametrize("state", ["ended", "ended, in segments of another build", "unfinished"])
def test_store_is_no_larger_after_a_restart(tmp_path: Path, state: str, monkeypatch: pytest.MonkeyPatch) -> None:
    requests = 100
    with closing((warm := ServiceNode(tmp_path / "warm")).node):  # fills the caches of decoders
        warm.service.serve(10)
        warm.node.settle()
        warm.node.restart()
    tracemalloc.start()  # before the first node, because the restarted one is counted whole
    served = ServiceNode(tmp_path / "image")
    try:
        served.do("spaces.change", space_id=served.space, settings={"eventCount": 1000})
        for _ in range(requests // 20):
            if state == "unfinished":
                served.service.call_model(served.service.start(20))
            else:
                served.service.serve(20)
                served.wait(HOUR_MS)
            served.node.write()
        served.node.settle()
        if "another build" in state:
            monkeypatch.setattr(snapshot_loader, "BUILD", b"later")
        before = traced_bytes()
        served.node.restart()
        after = traced_bytes()
    finally:
        tracemalloc.stop()
        served.node.close()
    assert after <= before
