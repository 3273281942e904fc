"""`runstate recover`: two of three disks are lost, and the surviving node becomes a new cluster."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.harness.cli import CommandResult, operator_flags
from chaos.harness.cli import run as run_process
from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate_api.cli.node.recover import ACCEPT_FLAG
from runstate_cluster.bootstrap.force_new_cluster import CHECKED, ENDED, OWNED, PLANNED
from runstate_cluster.storage.data_directory import open_data_directory
from runstate_cluster.wal.store import AFTER_COMMIT, BEFORE_COMMIT
from runstate_statemachine.core.cluster_record import GENERATION_SHIFT
from tests.api.support.cli import run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.real_time("starts real nodes")]

STEPS = [PLANNED, BEFORE_COMMIT, AFTER_COMMIT, OWNED, CHECKED, ENDED]
CLAIM = {"key": "lock", "holder": "h", "holderSession": "s", "leaseSeconds": 600}


def recover(node: Node, *flags: str) -> CommandResult:
    return run(node.config_path.parent, "recover", "--config", str(node.config_path), *flags)


def files(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def counted(cluster: Cluster, node: Node) -> set[str]:
    members = node.operator_call("GET", "/cluster").body["members"]
    return {member["id"] for member in members if member["counts"]}


@pytest.fixture
def lost(tmp_path: Path) -> Iterator[tuple[Cluster, Space, Node, int]]:
    """A stopped cluster in which only n2 survives. It has a run "kept" and held a claim of the returned generation."""
    with Cluster(tmp_path / "cluster", options={"journal_archive": str(tmp_path / "archive")}) as cluster:
        cluster.start()
        space = cluster.space()
        left = cluster.node("n2")
        run_id = space.do(left, "PUT", "/runs/kept", {})["id"]
        generation = space.do(left, "POST", "/claims", {**CLAIM, "scopeId": run_id})["generation"]
        eventually(lambda: len(set(cluster.digests().values())) == 1, what="all have it")
        for node in cluster.nodes:
            node.program.kill()
        cluster.nodes[0].data.rename(tmp_path / "old-n1")
        shutil.rmtree(cluster.nodes[2].data)
        yield cluster, space, left, generation


def test_sole_survivor_becomes_a_cluster_that_empty_nodes_join(
    lost: tuple[Cluster, Space, Node, int], tmp_path: Path
) -> None:
    cluster, space, left, generation = lost
    told = recover(left)
    assert told.status == 64
    assert "n2 stores cluster " in told.out
    assert "Acknowledged writes that reached only n1 and n3 will be permanently lost." in told.out
    assert f"nothing was changed. To recover, pass {ACCEPT_FLAG}" in told.err

    made = recover(left, ACCEPT_FLAG)
    assert made.status == 0, made.err
    cluster_id = made.out.split()[3]
    assert cluster_id not in told.out
    assert "epoch 1." in made.out
    assert "On the machines of n1 and n3: move the data directory aside" in made.out

    # The node serves alone with all its data. New generations exceed any that the lost nodes may have issued.
    cluster.restart([left])
    run_id = space.do(left, "PUT", "/runs/kept", {})["id"]
    again = space.do(left, "POST", "/claims", {**CLAIM, "key": "other", "scopeId": run_id})
    assert generation < 1 << GENERATION_SHIFT < again["generation"]
    assert left.operator_call("GET", "/cluster").body["clusterId"] == cluster_id

    # Both sides reject a data directory of the old cluster, and the error states the remedy.
    old = cluster.node("n1")
    (tmp_path / "old-n1").rename(old.data)
    old.start()
    old_id = told.out.split()[3].rstrip(".")
    for node in (left, old):
        eventually(
            lambda node=node: (
                f"n2 belongs to cluster {cluster_id}, but n1 belongs to {old_id}: check" in node.program.output()
            ),
            what=f"the refusal at {node.id}",
        )
        assert "start the other with an empty data directory" in node.program.output()
    assert not old.ready
    old.program.kill()

    # Empty nodes join and become voters automatically. Any two nodes then form a quorum.
    shutil.rmtree(old.data)
    cluster.restart([old, cluster.node("n3")])
    eventually(lambda: counted(cluster, left) == {"n1", "n2", "n3"}, what="all count")
    assert run(tmp_path, "status", *operator_flags(cluster)).status == 0
    left.program.kill()
    both = [old, cluster.node("n3")]
    cluster.leader(both)
    reply = space.retry_while_unavailable(lambda: space.call(old, "PUT", "/runs/after", {}))
    assert reply.status == 201
    assert space.do(old, "PUT", "/runs/kept", {})["id"] == run_id
    cluster.restart([left])
    assert len(set(cluster.digests().values())) == 1


def test_warns_before_recovering_from_outdated_data(lost: tuple[Cluster, Space, Node, int]) -> None:
    _, _, left, _ = lost
    assert "OUTDATED" not in recover(left).out
    directory = open_data_directory(left.data, left.id)
    directory.condemn("n3 said: from before its start number 4")
    directory.close()
    told = recover(left)
    assert told.status == 64
    assert "WARNING: the data of n2 is OUTDATED or has DIVERGED (n3 said: from before its start number 4)" in told.out
    assert "(n3 said: from before its start number 4)" in told.out


def test_resumes_after_a_kill_at_every_step(lost: tuple[Cluster, Space, Node, int], tmp_path: Path) -> None:
    cluster, space, left, _ = lost
    untouched = tmp_path / "untouched"
    shutil.copytree(left.data, untouched)
    for step in STEPS:
        shutil.rmtree(left.data)
        shutil.copytree(untouched, left.data)
        cluster.configure(left, failpoints=[f"{step}=kill"])
        assert run_process(tmp_path, "recover", "--config", str(left.config_path), ACCEPT_FLAG).status == -9, step
        cluster.configure(left)
        if step == ENDED:
            break
        left.start()
        assert left.program.wait(HANG_SECONDS) == 70, step
        assert "was interrupted: run `runstate recover` again" in left.program.output(), step
        told = recover(left)
        assert (told.status, "was interrupted: confirm it again to resume" in told.err) == (70, True), step
        made = recover(left, ACCEPT_FLAG)
        assert (made.status, made.err, "epoch 1." in made.out) == (0, "", True), step
    cluster.restart([left])
    assert space.do(left, "PUT", "/runs/kept", {})["name"] == "kept"
    left.program.terminate()
    again = recover(left, ACCEPT_FLAG)
    assert again.status == 70
    assert "has a quorum alone, so there is nothing to recover. Start the node" in again.err


def test_rejects_a_directory_with_nothing_to_recover(lost: tuple[Cluster, Space, Node, int], tmp_path: Path) -> None:
    """Recovery leaves an empty directory, another node's, one without a WAL and one in use unchanged."""
    cluster, _, left, _ = lost
    before = files(left.data)
    empty = tmp_path / "empty"
    refused = recover(left, ACCEPT_FLAG, "--data", str(empty))
    assert (refused.status, empty.exists()) == (70, False)
    assert f"{empty} is not a data directory: set `data` to the directory of the surviving node" in refused.err
    refused = recover(cluster.node("n3"), ACCEPT_FLAG, "--data", str(left.data))
    assert refused.status == 70
    assert "belongs to node n2, not n3: check `data` and `id`" in refused.err
    assert files(left.data).keys() == before.keys()
    assert files(left.data)["identity.json"] == before["identity.json"]

    new = cluster.node("n3")
    new.start()
    eventually(lambda: "or for `runstate bootstrap`" in new.program.output(), what="it waits")
    refused = recover(new, ACCEPT_FLAG)
    assert refused.status == 70
    assert f"is in use by process {new.program.pid}: stop that process" in refused.err
    new.program.kill()
    refused = recover(new, ACCEPT_FLAG)
    assert refused.status == 70
    assert "never had a WAL, so there is nothing to recover" in refused.err
