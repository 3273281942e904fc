"""Membership changes together with mTLS, snapshots, failed nodes, backups, recovery and upgrades."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.harness import members
from chaos.harness.builds import ROOT, cli_module
from chaos.harness.cli import operator_flags, run
from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.committed_log import count_snapshot_installs
from chaos.harness.load.processes import Load
from chaos.harness.waiting import eventually
from tests.earlier_build import baseline_tree

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture
def single(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Cluster]:
    """A one-node cluster that has not been started. An indirect parameter supplies the node options."""
    with Cluster(tmp_path / "cluster", count=1, options=getattr(request, "param", {})) as nodes:
        yield nodes


def grow(cluster: Cluster, *names: str) -> list[Node]:
    for name in names:
        members.add(cluster, cluster.spare(name))
    return cluster.nodes[-len(names) :]


def create_run(space: Space, node: Node, name: str) -> str:
    reply = space.retry_while_unavailable(lambda: space.call(node, "PUT", f"/runs/{name}", {}))
    assert reply.status < 300, reply
    return str(reply.body["id"])


def assert_intact(cluster: Cluster, space: Space, run_id: str) -> None:
    """Assert that the members agree on the member list and the state, and still have the run "kept"."""
    members.wait_for_agreement(cluster)
    assert {create_run(space, node, "kept") for node in cluster.nodes} == {run_id}
    assert len(set(cluster.digests().values())) == 1


def succeeds(folder: Path, *arguments: str) -> str:
    result = run(folder, *arguments)
    assert result.status == 0, result
    return result.out


def test_a_node_joins_with_a_certificate_issued_later(single: Cluster, tmp_path: Path) -> None:
    def certify(node: Node) -> Node:
        succeeds(tmp_path, "certs", node.id)
        files = {"tls_ca": "ca.pem", "tls_certificate": f"{node.id}.pem", "tls_key": f"{node.id}.key"}
        single.configure(node, **{option: str(tmp_path / "certs" / name) for option, name in files.items()})
        return node

    first = certify(single.nodes[0])
    space = single.start().space()
    run_id = create_run(space, first, "kept")

    early = certify(single.spare("n2"))  # it dials n1
    early.start()
    eventually(lambda: "runstate member add" in early.program.output(), within_seconds=60, what=early.program.log_tail)
    members.add(single, early)
    members.add(single, certify(single.spare("m1")))  # the others dial it
    members.remove(single, first)
    members.wait_for_exit(first)
    assert_intact(single, space, run_id)


@pytest.mark.parametrize("single", [{"log_kept_entries": 0}], indirect=True)
def test_a_node_joins_from_a_snapshot_and_is_admitted_after_losing_its_disk(single: Cluster, tmp_path: Path) -> None:
    space = single.start().space()
    run_id = create_run(space, single.nodes[0], "kept")
    grow(single, "n2")
    with Load(space, tmp_path / "load") as load:
        single.wait_for_compaction()  # the entries that added n2 are compacted too
        load.finish()
    (joiner,) = grow(single, "n3")
    assert count_snapshot_installs(single) >= 1
    assert_intact(single, space, run_id)

    joiner.program.kill()
    shutil.rmtree(joiner.data)
    single.rejoin(joiner)
    assert "not admitted" in members.command(single, "list").out
    succeeds(tmp_path, "node", "admit", joiner.id, *operator_flags(single))
    assert_intact(single, space, run_id)


def test_returning_node_finds_leader_added_while_it_was_down(cluster: Cluster, space: Space) -> None:
    """The new members' IDs sort lower, so they never dial it, and no member that it knows is left."""
    first, second, absent = cluster.nodes
    run_id = create_run(space, first, "kept")
    absent.program.kill()
    grow(cluster, "a1", "a2")
    for node in (first, second):
        members.remove(cluster, node)
    for node in (first, second):
        members.wait_for_exit(node)
    absent.start()
    assert_intact(cluster, space, run_id)

    cluster.leader().program.kill()
    assert create_run(space, absent, "after")  # needs its vote


def test_a_dead_member_is_replaced_under_its_id_at_a_new_address(cluster: Cluster, space: Space) -> None:
    """n3 dials n2, and its `peers` still has the old address."""
    dead = cluster.node("n2")
    run_id = create_run(space, dead, "kept")
    dead.program.kill()
    members.remove(cluster, dead)
    (replacement,) = grow(cluster, "n2")
    assert_intact(cluster, space, run_id)

    # The old machine comes back with its disk, and must not displace the new one.
    dead.start()
    members.wait_for_exit(dead)
    cluster.node("n3").program.kill()
    cluster.restart([cluster.node("n3")])
    assert_intact(cluster, space, run_id)
    cluster.node("n1").program.kill()
    assert create_run(space, replacement, "after")  # needs its vote


def test_backup_and_recovery_work_when_no_initial_member_is_left(single: Cluster, tmp_path: Path) -> None:
    space = single.start().space()
    (first,) = single.nodes
    run_id = create_run(space, first, "kept")
    lost, survivor = grow(single, "n2", "n3")
    members.remove(single, first)
    succeeds(tmp_path, "backup", "grown.backup", *operator_flags(single))
    assert_intact(single, space, run_id)
    members.wait_for_exit(first)
    for node in single.nodes:
        node.program.kill()

    # The survivor's `peers` still lists the removed n1.
    shutil.rmtree(lost.data)
    recovered = succeeds(
        tmp_path, "recover", "--config", str(survivor.config_path), "--accept-loss-of-acknowledged-writes"
    )
    assert "n2" in recovered
    assert "n1" not in recovered.replace(str(tmp_path), "")
    single.configure(lost)  # it joined before n3, so its `peers` lacked the survivor
    single.restart([survivor, lost])
    assert_intact(single, space, run_id)
    single.stop()

    with Cluster(tmp_path / "restored", count=1) as restored:
        succeeds(
            tmp_path, "restore", "grown.backup", "--quiet-period", "0", "--config", str(restored.nodes[0].config_path)
        )
        restored.restart(restored.nodes)
        grow(restored, "n2")  # an ID of the old cluster, at another address
        assert_intact(restored, space, run_id)


def test_a_cluster_that_began_at_level_1_grows(single: Cluster) -> None:
    (first,) = single.nodes
    first.tree = baseline_tree(1)
    first.command = ("-m", cli_module(first.tree))
    space = single.start().space()
    run_id = create_run(space, first, "kept")
    single.stop()
    first.tree, first.command = ROOT, Node.command
    single.restart([first])

    second = single.spare("n2")
    members.add(single, second)
    assert_intact(single, space, run_id)
