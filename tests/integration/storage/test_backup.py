"""Back up a cluster under load, then restore it to one node and grow that to three.

The backup must equal the state at one index of the original cluster's committed log.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from chaos.harness import cli
from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.committed_log import committed_log
from chaos.harness.load.processes import Load
from chaos.harness.load.record import Request
from chaos.harness.waiting import eventually
from runstate_cluster.backup.format import Reader
from runstate_statemachine.machine import Machine
from runstate_statemachine.schema.log_entry import decode_entry
from runstate_statemachine.store.snapshot import content_of
from tests.api.support.durable_job import DurableJob

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

LEASE_SECONDS = 3600


def runstate(*arguments: str | Path, status: int = 0) -> str:
    ran = cli.run(Path.cwd(), *map(str, arguments))
    assert ran.status == status, ran
    return ran.out + ran.err


def back_up(cluster: Cluster, node: Node, file: Path) -> None:
    key = cluster.directory / "operator.key"
    assert "Backup saved to" in runstate("backup", file, "--endpoints", node.url, "--operator-key-file", key)


def restored(cluster: Cluster, file: Path) -> Cluster:
    """Restore the backup onto these nodes, which have never run."""
    runstate("restore", file, "--quiet-period", "0", "--config", cluster.nodes[0].config_path)
    for node in cluster.nodes:
        node.start()
    cluster.wait_ready()
    return cluster


def claim(space: Space, key: str, node: Node | None = None) -> dict[str, Any]:
    run = space.do(node or space.cluster.nodes[0], "PUT", "/runs/held")["id"]
    body = {"key": key, "scopeId": run, "holder": "h", "holderSession": "s", "leaseSeconds": LEASE_SECONDS}
    return space.do(node or space.cluster.nodes[0], "POST", "/claims", body)


class Lost:
    """The backup of a lost cluster, and the state that its clients remember."""

    def __init__(self, directory: Path) -> None:
        self.file = directory / "backup"
        with Cluster(directory / "lost") as cluster:
            cluster.start()
            self.space = space = cluster.space()
            self.held = claim(space, "held")
            self.question_id = DurableJob(partial(space.do, cluster.nodes[0])).start().ask("Refund 5?")
            self.early = space.do(cluster.nodes[0], "GET", "/events")["nextCursor"]
            with Load(space, directory / "load", idle_ms=0) as load:
                load.wait_for_more(100)
                self.began_ns = time.monotonic_ns()
                back_up(cluster, cluster.followers()[0], self.file)
                load.wait_for_more(50)
                self.requests: list[Request] = load.finish()
            self.later = claim(space, "later")
            self.late = space.do(cluster.nodes[0], "GET", "/watch?waitSeconds=0")["nextCursor"]
            cluster.stop()
            self.log = committed_log(cluster)


@pytest.fixture(scope="module")
def lost(tmp_path_factory: pytest.TempPathFactory) -> Lost:
    return Lost(tmp_path_factory.mktemp("backup"))


@pytest.fixture(scope="module")
def alone(lost: Lost, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Space]:
    """The lost cluster's space and key, restored to a single node with scheduled backups."""
    folder = tmp_path_factory.mktemp("alone")
    (folder / "backups").mkdir()
    with Cluster(folder, count=1, options={"backup_directory": str(folder / "backups")}) as cluster:
        yield Space(restored(cluster, lost.file), lost.space.id, lost.space.key)


def test_backup_under_load_equals_state_at_one_log_index(lost: Lost) -> None:
    with lost.file.open("rb") as source:
        reader = Reader(source)
        assert sum(1 for _ in reader) == reader.head.records
    head, machine = reader.head, Machine()
    for command, index, _ in lost.log[: head.index]:
        if command[0] == 0x20:
            machine.apply(index, decode_entry(command[1:]))
    assert machine.values == head.values
    assert content_of(machine.store).digest.hex() == head.content
    answered = [one.index for one in lost.requests if one.ended_ns < lost.began_ns]
    assert 0 < max(answered) <= head.index < lost.log[-1][1]


def test_restore_fences_old_holders_and_raises_generations(lost: Lost, alone: Space) -> None:
    (node,) = alone.cluster.nodes
    for known in (lost.held, lost.later):  # one is in the backup, and one was created after it
        refused = alone.call(node, "POST", f"/claims/{known['key']}/renew", {"token": known["token"]})
        assert refused.code == "STALE_CLAIM", refused
    highest = max(lost.held["generation"], lost.later["generation"])
    ids = {lost.held["claimId"], lost.later["claimId"]}
    for key in ("held", "later", "never seen"):
        taken = eventually(lambda key=key: claim(alone, key), within_seconds=30, what=key)  # type: ignore[misc]
        assert taken["generation"] > highest + (1 << 40)
        assert key == "held" or taken["claimId"] not in ids


def test_restore_expires_only_cursors_newer_than_backup(lost: Lost, alone: Space) -> None:
    (node,) = alone.cluster.nodes
    assert alone.do(node, "GET", f"/events?cursor={lost.early}")["events"]
    for path in (f"/events?cursor={lost.late}", f"/watch?waitSeconds=0&cursor={lost.late}"):
        assert alone.call(node, "GET", path).code == "CURSOR_EXPIRED"


def test_restore_keeps_idempotency_records(lost: Lost, alone: Space) -> None:
    (node,) = alone.cluster.nodes
    before = [one for one in lost.requests if one.ended_ns < lost.began_ns]
    kept = [one for one in before if one.kind == "scope.create" and one.key and one.succeeded]
    assert kept
    for one in kept[-5:]:
        again = alone.call(node, one.method, one.path, one.body, idempotency_key=one.key)
        assert (again.status, again.body, again.replayed) == (one.status, one.reply, True)


def test_restore_keeps_an_open_question_with_its_id(lost: Lost, alone: Space) -> None:
    (node,) = alone.cluster.nodes
    (question,) = alone.do(node, "GET", "/questions")["questions"]
    assert (question["id"], question["data"]) == (lost.question_id, "Refund 5?")
    answer = {"topic": question["id"], "step": question["step"], "data": True}
    alone.do(node, "POST", f"/tasks/{question['taskId']}/send", answer)
    assert alone.do(node, "GET", f"/questions/{lost.question_id}")["state"] == "answered"


def test_single_node_backup_restores_to_three_nodes(alone: Space, tmp_path: Path) -> None:
    (node,) = alone.cluster.nodes
    made = alone.do(node, "PUT", "/runs/before-it-grew")["id"]
    back_up(alone.cluster, node, tmp_path / "backup")
    with Cluster(tmp_path / "three") as cluster:
        restored(cluster, tmp_path / "backup")
        space = Space(cluster, alone.id, alone.key)

        def all_count() -> bool:
            members = cluster.nodes[0].operator_call("GET", "/cluster").body["members"]
            return [member["counts"] for member in members] == [True] * 3

        eventually(all_count, within_seconds=60, what="all three count")
        cluster.leader().program.kill()  # the two new nodes have caught up and form a quorum
        left = cluster.leader()
        assert space.retry_while_unavailable(lambda: space.call(left, "PUT", "/runs/before-it-grew")).body["id"] == made


def test_node_takes_scheduled_backups(alone: Space) -> None:
    (node,) = alone.cluster.nodes
    assert node.operator_call("GET", "/cluster").body["backupMinutes"] == 60
    written = eventually(
        lambda: list((alone.cluster.directory / "backups").glob("*.backup")), within_seconds=60, what="a backup"
    )
    assert "is a valid backup" in runstate("verify", written[0])
    eventually(lambda: node.operator_call("GET", "/cluster").body["lastBackupAt"], within_seconds=30, what="it is told")


def test_verify_and_restore_reject_corrupt_backup(lost: Lost, tmp_path: Path) -> None:
    """`tests/cluster/backup/test_format.py` covers other kinds of corruption."""
    flipped = bytearray(lost.file.read_bytes())
    flipped[len(flipped) // 2] ^= 1
    (tmp_path / "flipped").write_bytes(flipped)
    assert "is not a valid backup" in runstate("verify", tmp_path / "flipped", status=1)
    with Cluster(tmp_path / "empty", count=1) as cluster:
        config = cluster.nodes[0].config_path
        assert "failed to restore" in runstate(
            "restore", tmp_path / "flipped", "--quiet-period", "0", "--config", config, status=70
        )
