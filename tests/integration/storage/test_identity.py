"""Empty, rolled-back and misplaced data directories on real nodes: no data is lost, and each error states the remedy.

`tests/api/cli/node/` covers disk replacement and recovery from quorum loss.
"""

import shutil
import sys
import time
from pathlib import Path

import pytest

from chaos.harness.builds import tree_environ
from chaos.harness.cli import CommandResult, operator_flags, run
from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.ports import free_addresses
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually
from runstate_cluster.storage.data_directory import open_data_directory
from runstate_statemachine.schema.log_entry import genesis_entry

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def ends(node: Node) -> str:
    """Return the error with which the node exited because of its disk."""
    eventually(lambda: not node.alive, within_seconds=30, what=f"the end of {node.id}")
    assert node.program.status == 70, node.program.log_tail()
    return node.program.output()


def says(node: Node, words: str) -> None:
    eventually(lambda: words in node.program.output(), within_seconds=20, what=f"{node.id} saying {words!r}")


def bootstrap(node: Node) -> CommandResult:
    return run(node.config_path.parent, "bootstrap", "--quiet-period", "0", "--config", str(node.config_path))


def write(cluster: Cluster, space: Space, node: Node, count: int, name: str) -> None:
    for number in range(count):
        space.do(node, "PUT", f"/runs/{name}-{number}", {})


# ------------------------------------------------------------------ a lost disk


def test_empty_disk_does_not_count_toward_quorum_until_admitted(cluster: Cluster, space: Space) -> None:
    leader, (replaced, other) = cluster.leader(), cluster.followers()
    replaced.program.kill()
    shutil.rmtree(replaced.data)
    cluster.rejoin(replaced)
    says(replaced, f"cannot vote until it is admitted with `runstate node admit {replaced.id}`")
    other.program.kill()
    # Two nodes run, but only one is a voter. The leader steps down and no new one is elected.
    both = (leader, replaced)
    eventually(lambda: all(node.readiness()["leader"] is None for node in both), within_seconds=20, what="no leader")
    term = leader.readiness()["term"]
    until = time.monotonic() + 2  # several election timeouts
    while time.monotonic() < until:
        for node in both:
            assert not node.ready
            assert node.readiness()["term"] == term
        time.sleep(0.05)
    other.start()
    cluster.wait_ready([leader, other])
    assert space.do(other, "PUT", "/runs/after", {})


# ------------------------------------------------------------------ a rolled-back disk


def test_leader_detects_disk_rollback_within_its_term(cluster: Cluster, space: Space, tmp_path: Path) -> None:
    """The copy is taken while the node runs, like a VM snapshot. Nothing in it shows that it is outdated."""
    leader, old = cluster.leader(), cluster.followers()[0]
    write(cluster, space, leader, 5, "before")
    old.program.pause()
    shutil.copytree(old.data, tmp_path / "copy")
    old.program.resume()
    write(cluster, space, old, 20, "after")
    old.program.kill()
    shutil.rmtree(old.data)
    shutil.copytree(tmp_path / "copy", old.data)
    old.start()
    said = ends(old)
    assert f"{leader.id} refused this node: {old.id} reports a log up to " in said
    assert "its disk lost acknowledged entries" in said
    assert cluster.leader() is leader
    check_rejoins_with_empty_disk(cluster, old)


def check_rejoins_with_empty_disk(cluster: Cluster, node: Node) -> None:
    shutil.rmtree(node.data)
    cluster.rejoin(node)
    admitted = run(cluster.directory, "node", "admit", node.id, *operator_flags(cluster))
    assert (admitted.status, admitted.err) == (0, "")
    assert len(set(cluster.digests().values())) == 1


def put_back(node: Node, copy: Path) -> None:
    """Replace the node's disk with an older copy."""
    node.program.kill()
    shutil.rmtree(node.data)
    shutil.copytree(copy, node.data)


def stays_out(node: Node, why: str) -> None:
    """Check that the node exits and refuses to restart on this disk."""
    node.start()
    said = ends(node)
    assert "refused this node: " in said
    assert why in said
    assert "start the node with an empty one and run `runstate node admit`" in said
    node.start()
    assert f"{node.data} is permanently disabled: " in ends(node)


@pytest.mark.parametrize("name", ["n1", "n3"])  # n1 accepts its peer connections, and n3 dials them
def test_detects_disk_rollback_after_all_nodes_restart(
    cluster: Cluster, space: Space, tmp_path: Path, name: str
) -> None:
    """The node ran again after the copy was taken. Its peers have persisted that later boot."""
    old = cluster.node(name)
    assert old.program.terminate() == 0
    shutil.copytree(old.data, tmp_path / "copy")
    cluster.restart([old])
    write(cluster, space, old, 5, "after")
    cluster.stop()
    cluster.restart([node for node in cluster.nodes if node is not old])
    shutil.rmtree(old.data)
    shutil.copytree(tmp_path / "copy", old.data)
    stays_out(old, f"{name} was rolled back to an older copy from before boot 2")


def test_detects_disk_rollback_to_earlier_term(cluster: Cluster, space: Space, tmp_path: Path) -> None:
    """The copy is taken while the node runs. A later leader cannot know what the node had acknowledged."""
    leader, (old, other) = cluster.leader(), cluster.followers()
    old.program.pause()
    shutil.copytree(old.data, tmp_path / "copy")
    old.program.resume()
    write(cluster, space, old, 5, "after")
    assert leader.program.terminate() == 0  # transfers leadership
    cluster.restart([leader])
    write(cluster, space, other, 5, "later")
    put_back(old, tmp_path / "copy")
    stays_out(old, f"{old.id} was rolled back to an older copy (from term ")
    check_rejoins_with_empty_disk(cluster, old)


def test_moved_data_directory_is_accepted(cluster: Cluster, space: Space) -> None:
    """The same holds for a directory that was started many times without contacting a peer."""
    moved = cluster.nodes[2]
    assert moved.program.terminate() == 0
    shutil.copytree(moved.data, moved.data.with_name("elsewhere"))
    shutil.rmtree(moved.data)
    cluster.configure(moved, data=str(moved.data.with_name("elsewhere")))
    for _ in range(3):
        directory = open_data_directory(moved.data.with_name("elsewhere"), moved.id)
        directory.record_boot()
        directory.close()
    cluster.restart([moved])
    assert space.do(moved, "PUT", "/runs/after", {})


# ------------------------------------------------------------------ another node's disk


def test_both_peers_reject_disk_of_another_cluster(cluster: Cluster, space: Space, tmp_path: Path) -> None:
    with Cluster(tmp_path / "other", options={"journal_archive": str(tmp_path / "other-archive")}) as other:
        other.start()
        other.stop()
        stranger, replaced = other.node("n2"), cluster.node("n2")
        replaced.program.kill()
        shutil.rmtree(replaced.data)
        shutil.copytree(stranger.data, replaced.data)
    replaced.start()
    says(replaced, "check the addresses in `peers` and the data directories")
    says(cluster.node("n1"), "n2 belongs to cluster ")
    assert not replaced.ready
    assert space.do(cluster.node("n1"), "PUT", "/runs/meanwhile", {})
    refused = bootstrap(replaced)
    assert refused.status == 70
    assert "these nodes belong to different clusters (n1 to " in refused.err
    assert "check `peers` and `data` of each" in refused.err


def test_rejects_another_nodes_directory_without_changing_it(cluster: Cluster, space: Space) -> None:
    one, other = cluster.nodes[:2]
    one.program.terminate()
    other.program.terminate()
    cluster.configure(one, data=str(other.data))
    one.start()
    assert f"{other.data} belongs to node {other.id}, not {one.id}: check `data` and `id`" in ends(one)
    cluster.configure(one)
    cluster.restart([one, other])
    assert space.do(one, "PUT", "/runs/after", {})


def test_second_process_cannot_open_data_directory(cluster: Cluster, space: Space, tmp_path: Path) -> None:
    node = cluster.nodes[0]
    (listen,) = free_addresses(1)
    config = str(node.config_path)
    command = [sys.executable, "-m", "runstate_api.cli", "node", "--config", config, "--listen", listen]
    second = Program("second", command, tmp_path / "second.log", environ=tree_environ())
    try:
        assert second.wait(20) == 70
        assert (
            f"{node.data} is in use by process {node.program.pid}: stop that process, or give this node its"
            in second.output()
        )
    finally:
        second.close()
    assert node.alive
    assert space.do(node, "PUT", "/runs/after", {})


# ------------------------------------------------------------------ bootstrap


def test_interrupted_bootstrap_resumes_with_same_cluster_id(tmp_path: Path) -> None:
    """One node has its genesis and the others wait. They get the same genesis, whichever node delivers it."""
    with Cluster(tmp_path / "cluster") as cluster:
        incarnations = {}
        for node in cluster.nodes:
            directory = open_data_directory(node.data, node.id)
            incarnations[node.id] = directory.incarnation
            directory.close()
        first = open_data_directory(cluster.nodes[0].data, "n1")
        first.write_genesis(genesis_entry("begun-before", incarnations, 1000, b"e" * 16))
        first.close()
        for node in cluster.nodes:
            node.start()
        ended = bootstrap(cluster.nodes[1])
        assert (ended.status, ended.out) == (0, "cluster begun-before of n1, n2, n3\n")
        cluster.wait_ready()
        assert cluster.nodes[2].operator_call("GET", "/cluster").body["clusterId"] == "begun-before"


def test_bootstrap_rejects_peer_list_that_omits_members(cluster: Cluster) -> None:
    left = cluster.nodes[1]
    peers = left.config_path.read_text().partition("[peers]")[2].splitlines()
    alone = next(line.replace(" ", "").replace('"', "") for line in peers if line.startswith("n2"))
    refused = run(left.config_path.parent, "bootstrap", "--config", str(left.config_path), "--peers", alone)
    assert refused.status == 70, refused.err
    assert "has members n1, n2, n3, but `peers` lists n2" in refused.err
