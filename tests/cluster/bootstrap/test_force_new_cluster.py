"""Forcing a new cluster from the surviving replica keeps all its data and resumes after a crash."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from runstate_cluster.bootstrap.force_new_cluster import (
    CHECKED,
    ENDED,
    OWNED,
    PLANNED,
    RecoveryError,
    ReplicaSummary,
    inspect_replica,
    recover_cluster,
)
from runstate_cluster.runtime.disk_thread import DiskThread
from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.runtime.interfaces import InstallMark
from runstate_cluster.storage.crash_recovery import SnapshotResources, recover
from runstate_cluster.storage.data_directory import DataDirectoryError, open_data_directory
from runstate_cluster.wal.log import FORMAT, Wal
from runstate_cluster.wal.store import AFTER_COMMIT, BEFORE_COMMIT
from runstate_statemachine.core.cluster_record import GENERATIONS_PER_SECOND, Learner, cluster, generation_floor
from runstate_statemachine.machine import Machine
from runstate_statemachine.membership.replacement import promote_operation, recover_operation
from runstate_statemachine.schema.log_entry import (
    OPERATOR,
    decode_entry,
    decode_operation,
    encode_entry,
    encode_operation,
    genesis_entry,
)
from tests.cluster.storage.test_crash_recovery import LOG, TERM, Node
from tests.cluster.storage.test_snapshot_loader import threaded
from tests.cluster.support.snapshots import OWNER
from tests.cluster.support.snapshots import run as applied

pytestmark = pytest.mark.slow

STEPS = [PLANNED, BEFORE_COMMIT, AFTER_COMMIT, OWNED, CHECKED, ENDED]
ME = OWNER.node_id
WAS = cluster(applied(Machine(), LOG).store)  # its history already includes a recovery
assert WAS is not None
EPOCH = WAS.epoch


@pytest.fixture
def node(tmp_path: Path) -> Node:
    """n1's directory, with no snapshot and a log whose last 20 entries are not known to be committed."""
    made = Node(tmp_path / "data")
    made.change(lambda journal: (journal.setRaftCommitIndex(len(LOG) - 20), journal.setCurrentTerm(TERM + 3, "n2")))
    identity = {
        "format": FORMAT,
        "nodeId": ME,
        "incarnation": OWNER.incarnation,
        "clusterId": OWNER.cluster_id,
    }
    (made.path / "identity.json").write_text(json.dumps(identity))
    return made


def imaged(node: Node, index: int = 30) -> None:
    """Write a snapshot at this entry and compact the log before it."""
    node.current("image-1", index)
    node.change(lambda journal: journal.deleteEntriesTo(index - 10))


def recovered(node: Node, *failpoints: str) -> ReplicaSummary:
    return asyncio.run(recover_cluster(node.path, ME, Failpoints(failpoints)))


def refusal(node: Node, *failpoints: str) -> str:
    with pytest.raises(RecoveryError) as refused:
        recovered(node, *failpoints)
    return str(refused.value)


def start(node: Node) -> tuple[Machine, Wal]:
    """Load the snapshot and the log as at startup, and apply the entries known to be committed."""
    directory = open_data_directory(node.path, ME)
    journal, machine = directory.open_wal(), Machine()

    async def scenario(worker: DiskThread) -> None:
        image = await recover(journal, SnapshotResources(node.images, worker, journal.identity), machine)
        image.close()

    threaded(scenario)
    for command, index, _ in journal.entries(machine.index + 1, journal.getRaftCommitIndex() - machine.index):
        machine.apply(index, decode_entry(command[1:]))
    assert journal.identity.cluster_id == directory.cluster_id
    directory.close()
    return machine, journal


def is_the_last_copy(node: Node, made: ReplicaSummary, first_index: int) -> None:
    machine, journal = start(node)
    assert (journal.first_index, journal.last_index, journal.getRaftCommitIndex()) == (first_index, 61, 61)
    assert (journal.last_term, journal.getCurrentTerm(), journal.getVotedForNodeId()) == (TERM + 4, TERM + 4, ME)
    assert journal.genesis == LOG[0][1]
    assert journal.mark is None
    last = decode_entry(journal.entries(61, 1)[0][0][1:])
    journal.close()
    before = applied(Machine(), LOG)
    before_id = before.cluster_id
    (operation,) = last.operations
    now_ms = json.loads(decode_operation(operation).arguments)["nowMs"]
    assert operation == recover_operation(made.cluster_id, ME, OWNER.incarnation, now_ms)
    assert generation_floor(machine.store) >= now_ms // 1000 * GENERATIONS_PER_SECOND
    assert generation_floor(machine.store) > generation_floor(before.store)  # whose recovery had a random time
    assert (last.lease_now_ms, last.wall_now_ms) == (before.lease_now_ms, before.wall_now_ms)
    before.apply(61, last)
    assert machine.store.dump() == before.store.dump()
    assert machine.chain == before.chain
    assert machine.members() == {ME: OWNER.incarnation}
    assert machine.learners() == dict.fromkeys(made.others, Learner(0, 61))
    assert made.others
    assert (made.cluster_id, made.epoch, made.last_index) == (machine.cluster_id, EPOCH + 1, 61)
    assert made.cluster_id not in (OWNER.cluster_id, before_id)


@pytest.mark.parametrize("index", [0, 30, 60])
def test_recovery_keeps_entries_not_known_to_be_committed(node: Node, index: int) -> None:
    if index:
        imaged(node, index)
    is_the_last_copy(node, recovered(node), first_index=index or 1)


@pytest.mark.parametrize(("step", "index"), [*((step, 30) for step in STEPS), (AFTER_COMMIT, 0)])
def test_interrupted_recovery_blocks_startup_and_resumes(node: Node, step: str, index: int) -> None:
    if index:
        imaged(node, index)
    assert f"failpoint {step}" in refusal(node, f"{step}=fail")
    if step != ENDED:
        with pytest.raises(DataDirectoryError, match="was interrupted: run `runstate recover` again"):
            open_data_directory(node.path, ME)
        planned = json.loads((node.path / "identity.json").read_text())["recoveringTo"]
        with pytest.raises(RecoveryError, match=f"as cluster {planned} was interrupted: confirm it again"):
            asyncio.run(inspect_replica(node.path, ME))
        made = recovered(node)
        assert made.cluster_id == planned
        is_the_last_copy(node, made, first_index=index or 1)
    assert "has a quorum alone, so there is nothing to recover. Start the node" in refusal(node)
    is_the_last_copy(node, asyncio.run(inspect_replica(node.path, ME)), first_index=index or 1)


def test_recovery_clears_an_unfinished_snapshot_install(node: Node) -> None:
    imaged(node)
    mark = InstallMark(59, TERM, b"\x20" + LOG[58][1], bytes(16), "image-2")
    node.change(lambda journal: journal.set_mark(mark))
    is_the_last_copy(node, recovered(node), first_index=30)


def test_inspection_changes_nothing(node: Node) -> None:
    imaged(node)
    before = (node.path / "identity.json").read_bytes()
    found = asyncio.run(inspect_replica(node.path, ME))
    assert (found.last_index, found.last_term, found.epoch) == (60, TERM, EPOCH)
    assert (node.path / "identity.json").read_bytes() == before
    machine, journal = start(node)
    assert (machine.index, journal.last_index) == (40, 60)
    journal.close()


def test_recovered_cluster_can_be_recovered_again_after_growing(node: Node) -> None:
    first = recovered(node)
    joined = first.others[0]
    operation = promote_operation(joined, 77)
    entry = encode_entry(0, 0, bytes(16), [operation], [("", 0, 0)])
    journal = node.journal()
    journal.add(b"\x20" + entry, 62, TERM + 4)
    journal.sync()
    journal.close()
    second = recovered(node)
    assert (second.epoch, second.last_index, second.others) == (EPOCH + 2, 63, first.others)
    assert second.cluster_id not in (first.cluster_id, OWNER.cluster_id)


def test_uncommitted_removal_of_the_other_voter_does_not_prevent_recovery(tmp_path: Path) -> None:
    """The node cannot commit the removal alone, so starting it would not help."""
    directory = open_data_directory(tmp_path, "n1")
    members = {"n1": directory.incarnation, "n2": 77}
    directory.write_genesis(genesis_entry("cluster-a", members, 1000, bytes(16)))
    arguments = json.dumps({"nodeId": "n2", "connected": members}).encode()
    removal = encode_operation("cluster.remove-member", "", OPERATOR, 0, None, arguments)
    journal = directory.open_wal()
    journal.setCurrentTerm(2, "n1")
    journal.add(b"\x20" + encode_entry(0, 1000, bytes(16), [removal], [("", 0, 0)]), 2, 2)
    journal.sync()
    journal.close()
    directory.close()
    assert list(asyncio.run(inspect_replica(tmp_path, "n1")).members) == ["n1"]
    made = asyncio.run(recover_cluster(tmp_path, "n1"))
    assert (made.last_index, list(made.members), made.others) == (3, ["n1"], [])


def test_rejects_a_corrupt_replica_without_changing_it(node: Node) -> None:
    imaged(node)
    node.change(lambda journal: journal.deleteEntriesTo(25))  # removes the snapshot's last entry from the log
    identity = (node.path / "identity.json").read_bytes()
    assert "the snapshot and the WAL do not match" in refusal(node)
    assert (node.path / "identity.json").read_bytes() == identity


def test_inspection_reports_a_replica_that_was_never_a_voter(tmp_path: Path, node: Node) -> None:
    identity = json.loads((node.path / "identity.json").read_text())
    directory = tmp_path / "joining"
    directory.mkdir()
    (directory / "identity.json").write_text(json.dumps({**identity, "incarnation": 5, "clusterId": None}))
    joining = open_data_directory(directory, ME)
    joining.join(LOG[0][1], OWNER.cluster_id)
    joining.close()
    assert not asyncio.run(inspect_replica(directory, ME)).counted


def test_recovery_reports_and_clears_the_rollback_marker(node: Node) -> None:
    """A rolled-back directory can still be the surviving replica. Recovery reports and clears the marker."""
    directory = open_data_directory(node.path, ME)
    directory.condemn("n2 said: it is older")
    directory.close()
    assert asyncio.run(inspect_replica(node.path, ME)).condemned == "n2 said: it is older"
    assert recovered(node).condemned == "n2 said: it is older"
    assert asyncio.run(inspect_replica(node.path, ME)).condemned is None
