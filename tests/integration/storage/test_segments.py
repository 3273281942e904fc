"""Finished records of a baseline cluster move into segments, survive crashes, and leave the node as plain records."""

from __future__ import annotations

import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.builds import tree_environ
from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.waiting import eventually
from runstate_cluster.storage.segments.layout import SEGMENT
from runstate_cluster.storage.snapshot import REORGANIZED, REORGANIZING
from runstate_statemachine.core.declarations import OPERATIONS
from runstate_statemachine.schema.log_entry import LOWEST_SERVED_LEVEL
from tests.cluster.support.service_requests import ServiceRequests
from tests.integration.failover.test_kill import SHORT_LOG
from tests.integration.operations.test_upgrade import THIS, baseline, check_refuses_to_start, give
from tests.integration.storage.test_backup import back_up, restored
from tests.integration.storage.test_snapshots import check_images, restart_each_after_its_crash

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

TASKS = 40
WORKER = {"holder": "worker", "holderSession": "worker-1", "leaseSeconds": 60}


def result_of(number: int) -> str:
    return f"result {number} " + "x" * 30_000  # so that the migration takes several steps


def finish_tasks(space: Space, node: Node) -> list[str]:
    queue = {
        "scopeId": space.do(node, "POST", "/scopes", {"name": "run"})["id"],
        "mailboxId": space.do(node, "POST", "/mailboxes", {"name": "work", "mode": "WORK"})["id"],
    }
    task_ids = []
    for number in range(TASKS):
        space.do(node, "POST", "/tasks", {**queue, "taskKey": f"task-{number}", "input": number})
        taken = space.do(node, "POST", "/tasks/admit", queue | WORKER)
        done = {"token": taken["token"], "result": {"payload": result_of(number)}}
        space.do(node, "POST", f"/messages/{taken['messageId']}/complete", done)
        task_ids.append(taken["taskId"])
    return task_ids


def check_results(space: Space, node: Node, task_ids: list[str]) -> None:
    for number, task_id in enumerate(task_ids):
        reply = space.retry_while_unavailable(lambda: space.call(node, "GET", f"/tasks/{task_id}"))  # noqa: B023
        assert result_of(number) in str(reply.body)


def in_segments(node: Node) -> float:
    return node.metric("runstate_raft_image_segment_records")


def wait_for_segments(node: Node) -> None:
    eventually(lambda: in_segments(node) >= 0.75 * TASKS, within_seconds=60, what=f"segments on {node.id}")


def wait_for_compaction(space: Space, leader: Node) -> None:
    written = leader.metric("runstate_raft_images_total")

    def is_compacted() -> bool:
        space.do(leader, "POST", "/scopes", {"name": "later"})
        return leader.metric("runstate_raft_images_total") >= written + 3

    eventually(is_compacted, within_seconds=60, what="three more snapshots")


def send_singly(space: Space, node: Node, name: str, requests: list[dict[str, Any]]) -> list[Any]:
    route, responses = OPERATIONS[name], []
    for request in requests:
        body = {field: value for field, value in request.items() if f"{{{field}}}" not in route.path}
        call = partial(space.call, node, route.method, route.path.format_map(request), body)
        reply = space.retry_while_unavailable(call)
        assert reply.status < 300, reply
        responses.append(reply.body)
    return responses


def check_runs(space: Space, node: Node, run_ids: list[str]) -> None:
    rows = space.retry_while_unavailable(lambda: space.call(node, "GET", "/spending")).body["spending"]
    assert sorted((row["scopeId"], row["amount"]) for row in rows) == sorted(2 * [(one, "0.004045") for one in run_ids])


def test_a_baseline_cluster_migrates_through_crashes(tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster") as cluster:
        for node in cluster.nodes:
            node.tree, node.command = baseline(1)
        cluster.start()
        space = cluster.space()
        task_ids = finish_tasks(space, cluster.leader())
        last = cluster.leader().metric("runstate_raft_applied_index")
        # Tasks that are only in the log would go straight into segments, and leave no migration to interrupt.
        eventually(
            lambda: all(node.metric("runstate_raft_image_index") >= last for node in cluster.nodes),
            what="snapshots with all tasks",
        )
        cluster.stop()
        for node, point in zip(cluster.nodes, (SEGMENT, REORGANIZING, REORGANIZED), strict=True):
            node.tree, node.command = THIS
            cluster.configure(node, failpoints=[f"{point}=kill@2"])
            node.start()
        restart_each_after_its_crash(cluster)
        for node in cluster.nodes:
            wait_for_segments(node)
            give(cluster, node, THIS)
            check_results(space, node, task_ids)
        cluster.stop()
        check_images(cluster)

        check_refuses_to_start(cluster.nodes[0], baseline(1))


def test_before_the_raise_the_last_release_reads_a_directory_a_transfer_and_a_backup_of_this_build(
    tmp_path: Path,
) -> None:
    with Cluster(tmp_path / "cluster", options=SHORT_LOG) as cluster:
        for node in cluster.nodes:
            node.tree, node.command = baseline(LOWEST_SERVED_LEVEL)
        cluster.start()
        space, (*upgraded, late) = cluster.space(), cluster.nodes
        for node in upgraded:
            give(cluster, node, THIS)
        late.program.kill()
        leader = cluster.leader(upgraded)
        run_ids = ServiceRequests(partial(send_singly, space, leader), 1000 * int(time.time())).serve(TASKS)
        wait_for_segments(leader)
        wait_for_compaction(space, leader)
        back_up(cluster, leader, tmp_path / "backup")

        cluster.restart([late])
        give(cluster, leader, baseline(LOWEST_SERVED_LEVEL))
        assert late.metric("runstate_raft_installs_total") == 1
        assert len(set(cluster.digests().values())) == 1
        for node in (late, leader):
            check_runs(space, node, run_ids)

    with Cluster(tmp_path / "restored", count=1) as other:
        (node,) = other.nodes
        node.tree, node.command = baseline(LOWEST_SERVED_LEVEL)
        restore = [sys.executable, *node.command, "restore", tmp_path / "backup", "--config", node.config_path]
        subprocess.run(restore, env=tree_environ(node.tree), check=True, timeout=120)
        node.start()
        other.wait_ready()
        check_runs(Space(other, space.id, space.key), node, run_ids)


@pytest.mark.parametrize("cluster", [SHORT_LOG], indirect=True)
def test_a_transfer_a_backup_and_a_restore_carry_the_records_of_segments(
    cluster: Cluster, space: Space, tmp_path: Path
) -> None:
    leader, late = cluster.leader(), cluster.followers()[0]
    late.program.kill()
    task_ids = finish_tasks(space, leader)
    wait_for_segments(leader)
    wait_for_compaction(space, leader)
    cluster.restart([late])
    assert in_segments(late) >= 0.75 * TASKS
    check_results(space, late, task_ids)
    assert late.metric("runstate_raft_installs_total") == 1

    back_up(cluster, late, tmp_path / "backup")
    with Cluster(tmp_path / "restored", count=1) as other:
        (node,) = restored(other, tmp_path / "backup").nodes
        assert in_segments(node) >= 0.75 * TASKS
        check_results(Space(other, space.id, space.key), node, task_ids)


@pytest.mark.parametrize("cluster", [SHORT_LOG], indirect=True)
def test_a_purge_removes_the_records_of_segments_also_after_a_restart(cluster: Cluster, space: Space) -> None:
    task_ids = finish_tasks(space, cluster.leader())
    for node in cluster.nodes:
        wait_for_segments(node)
    give(cluster, cluster.followers()[0], THIS)
    leader = cluster.leader()
    (run,) = space.do(leader, "GET", "/scopes")["scopes"]
    space.do(leader, "POST", f"/scopes/{run['id']}/complete", {})
    path = f"/purges/{space.do(leader, 'POST', '/purges', {'scopeId': run['id']})['id']}"
    eventually(lambda: space.do(leader, "GET", path)["state"] == "DONE", within_seconds=60, what="the purge")
    assert space.do(leader, "GET", path)["freedBytes"] > TASKS * len(result_of(0))

    def segments_are_empty() -> bool:
        space.do(leader, "POST", "/scopes", {"name": "later"})  # advances the log to the next snapshot
        return not any(in_segments(node) for node in cluster.nodes)

    eventually(segments_are_empty, within_seconds=60, what="a snapshot without the purged records")
    for node in cluster.nodes:
        give(cluster, node, THIS)
        assert space.retry_while_unavailable(lambda: space.call(node, "GET", f"/tasks/{task_ids[0]}")).status == 404  # noqa: B023
    cluster.stop()
    check_images(cluster)
