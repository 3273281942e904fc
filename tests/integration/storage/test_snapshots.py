"""Snapshots on real disks: nodes crash at each step of a save or an install, and recover."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.checks.final_state import check_final_state
from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.committed_log import ENTRY, committed_log, count_snapshot_installs
from chaos.harness.load.processes import Load
from chaos.harness.waiting import eventually
from runstate_cluster.snapshotting.installer import FILLED, FILLING, LOADED, MARKED, REPLACED, SWITCHED, SYNCED
from runstate_cluster.storage import snapshot
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_directory import SnapshotDirectory
from runstate_cluster.wal.log import Wal
from runstate_statemachine.machine import Machine
from runstate_statemachine.schema.log_entry import decode_entry
from tests.cluster.support.snapshots import loaded
from tests.integration.failover.test_kill import SHORT_LOG

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

# After a crash before the switch, the node still needs a snapshot, so one outage serves for several steps.
STEPS_BY_OUTAGE = [[MARKED, FILLING, FILLED, SYNCED, LOADED, SWITCHED], [REPLACED]]


def check_images(cluster: Cluster) -> None:
    """Check each stopped node's snapshot and digests against a replay of the log up to its index."""
    log = committed_log(cluster)
    for node in cluster.nodes:
        folder = SnapshotDirectory(node.data / "image")
        name = folder.current()
        assert name is not None
        assert folder.names() == [name]
        journal = Wal(str(node.data / "journal"))
        assert journal.mark is None
        owner = journal.identity
        opened = Snapshot(name, folder.open(name), owner)
        assert journal.first_index <= opened.index <= journal.last_index
        machine = Machine()
        for command, index, _ in log[: opened.index]:
            if command[0] == ENTRY:
                machine.apply(index, decode_entry(command[1:]))
        assert loaded(opened).chain == machine.chain
        assert loaded(opened).store.dump() == machine.store.dump()
        opened.close()
        journal.close()


def die(node: Node) -> None:
    eventually(lambda: not node.alive, within_seconds=30, what=f"the death of {node.id}")
    assert node.program.status == -9, node.program.log_tail()


def restart_each_after_its_crash(cluster: Cluster) -> None:
    """Wait until a failpoint has killed every node. Each restarts without it, because the others need a quorum."""
    armed = list(cluster.nodes)
    while armed:
        node = eventually(lambda: next((n for n in armed if not n.alive), None), within_seconds=60, what="a crash")
        die(node)
        armed.remove(node)
        cluster.configure(node)
        node.start()
    cluster.wait_ready()


@pytest.mark.parametrize("cluster", [SHORT_LOG], indirect=True)
def test_follower_killed_during_install_catches_up(cluster: Cluster, space: Space, tmp_path: Path) -> None:
    with Load(space, tmp_path / "load") as load:
        late = cluster.followers()[0]
        for installs, steps in enumerate(STEPS_BY_OUTAGE, 1):
            late.program.kill()
            cluster.wait_for_compaction()
            for point in steps:
                cluster.configure(late, failpoints=[f"{point}=kill"])
                late.start()
                die(late)
            cluster.configure(late)
            cluster.restart([late])
            # An install counts only after the node has applied a later entry, so the next kill must wait for that.
            eventually(
                lambda installs=installs: count_snapshot_installs(cluster) >= installs,
                within_seconds=30,
                what=f"an entry on {late.id} after its install",
            )
        load.wait_for_more(60)
        requests = load.finish()
    check_final_state(cluster, space, load.scope_id, requests)
    check_images(cluster)
    assert count_snapshot_installs(cluster) >= len(STEPS_BY_OUTAGE)


@pytest.mark.parametrize("cluster", [SHORT_LOG], indirect=True)
def test_nodes_killed_during_save_restart_from_snapshots(cluster: Cluster, space: Space, tmp_path: Path) -> None:
    points = [f"{snapshot.BEFORE_COMMIT}=kill@3", f"{snapshot.AFTER_COMMIT}=kill@2", f"{snapshot.RECORD}=kill@150"]
    with Load(space, tmp_path / "load") as load:
        for node, point in zip(cluster.nodes, points, strict=True):
            node.program.kill()
            cluster.configure(node, failpoints=[point])
        for node in cluster.nodes:
            node.start()
        restart_each_after_its_crash(cluster)
        for node in cluster.nodes:
            node.program.kill()
        cluster.restart(cluster.nodes)
        load.wait_for_more(60)
        requests = load.finish()
    check_final_state(cluster, space, load.scope_id, requests)
    check_images(cluster)
