"""Real nodes under a real memory limit (RLIMIT_DATA) reject new work, survive, and recover without a restart."""

import json
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.builds import ROOT, tree_environ
from chaos.harness.cluster import OPERATOR_KEY, Cluster, Node, Space
from chaos.harness.waiting import eventually

MIB = 1 << 20
LIMIT_MIB = 320
PAYLOAD = "x" * 60_000
WORKER = {"holder": "worker", "holderSession": "worker-1", "leaseSeconds": 600}
WITHIN_S = 120

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(sys.platform != "linux", reason="needs /proc and RLIMIT_DATA"),
]


def limit(node: Node, name: str, mib: int) -> None:
    """Run the node under a resource limit from its next start."""
    node.command = (
        "-c",
        f"import resource, sys; resource.setrlimit(resource.{name}, ({mib * MIB},) * 2); "
        "from runstate_api.cli import main; sys.exit(main())",
    )


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three limited nodes. The long election timeout keeps the leader on a busy machine."""
    with Cluster(tmp_path / "cluster", options={"election_timeout_ms": [2000, 4000]}) as nodes:
        for node in nodes.nodes:
            limit(node, "RLIMIT_DATA", LIMIT_MIB)
        yield nodes.start()


def send(space: Space, node: Node, method: str, path: str, body: object = None) -> Any:
    return space.retry_while_unavailable(lambda: space.call(node, method, path, body), WITHIN_S)


def fill(space: Space, queue: dict[str, str]) -> str:
    """Submit tasks through all nodes as fast as they take them, and return the message of a 507."""
    numbers = count()

    def write(node: Node) -> str:
        while True:
            number = next(numbers)
            assert number * len(PAYLOAD) < 2 * LIMIT_MIB * MIB
            reply = send(space, node, "POST", "/tasks", {**queue, "taskKey": f"task-{number}", "input": PAYLOAD})
            if reply.status >= 300:
                assert (reply.status, reply.code) == (507, "RESOURCE_EXHAUSTED"), reply
                return str(reply.body["error"]["message"])

    with ThreadPoolExecutor(24) as writers:
        return max(writers.map(write, space.cluster.nodes * 8))


def shortage(space: Space) -> str | None:
    found: str | None = send(space, space.cluster.leader(), "GET", "/ops/cluster").body["shortage"]
    return found


def test_full_nodes_reject_new_work_and_recover_when_the_backlog_is_gone(cluster: Cluster, space: Space) -> None:
    node = cluster.leader()
    queue = {
        "scopeId": space.do(node, "POST", "/scopes", {"name": "run"})["id"],
        "mailboxId": space.do(node, "POST", "/mailboxes", {"name": "work", "mode": "WORK"})["id"],
    }
    claim = space.do(node, "POST", "/claims", {"key": "kept", "scopeId": queue["scopeId"], **WORKER})
    message = fill(space, queue)
    assert "not enough memory" in message
    assert f"of {LIMIT_MIB} MiB (RLIMIT_DATA)" in message
    assert "runstate purge" in message

    for node in cluster.nodes:
        assert send(space, node, "POST", "/claims/kept/renew", {"token": claim["token"]}).status == 200
        taken = send(space, node, "POST", "/tasks/admit", queue | WORKER).body
        done = {"token": taken["token"], "result": {"payload": "done"}}
        assert send(space, node, "POST", f"/messages/{taken['messageId']}/complete", done).status == 200
        assert send(space, node, "GET", f"/tasks/{taken['taskId']}").status == 200
        eventually(lambda node=node: node.metric("runstate_raft_memory_low"), within_seconds=WITHIN_S, what="a warning")
        assert node.metric("runstate_raft_memory_limit_bytes") == LIMIT_MIB * MIB
    # The backlog's first worker creates the limits of its handler.
    assert send(space, node, "PUT", "/permits/by-name/gpu", {"units": 1}).status == 201
    alerts = send(space, node, "GET", "/ops/attention").body["attention"]
    assert {"MEMORY", "DISK"} & {alert["kind"] for alert in alerts} == {"MEMORY"}
    environ = {**tree_environ(ROOT), **space.environ(), "RUNSTATE_OPERATOR_KEY": OPERATOR_KEY}
    status = subprocess.run(
        [sys.executable, "-m", "runstate_api.cli", "status"], env=environ, capture_output=True, text=True, check=False
    )
    assert f"of {LIMIT_MIB}MiB (RLIMIT_DATA)" in status.stdout, status

    restarted = cluster.followers()[0]
    restarted.program.kill()
    restarted.start()
    cluster.wait_ready(within_seconds=WITHIN_S)
    assert "WARNING cluster.memory: memory is" in restarted.program.output()

    assert send(space, node, "POST", f"/scopes/{queue['scopeId']}/cancel", {}).status == 200
    assert send(space, node, "POST", "/purges", {"scopeId": queue["scopeId"]}).status < 300
    eventually(
        lambda: not any(one.metric("runstate_raft_memory_low") for one in cluster.nodes) and shortage(space) is None,
        within_seconds=WITHIN_S,
        what=lambda: json.dumps(cluster.nodes[0].operator_call("GET", "/cluster").body),
    )
    queue["scopeId"] = send(space, node, "POST", "/scopes", {"name": "second"}).body["id"]
    for node in cluster.nodes:
        assert send(space, node, "POST", "/tasks", {**queue, "taskKey": node.id, "input": PAYLOAD}).status < 300
    assert all(node.alive for node in cluster.nodes)


@pytest.mark.parametrize("failpoint", ["journal.before_commit", "apply.before", "image.before_commit"])
def test_a_failed_allocation_is_reported_as_lack_of_memory(tmp_path: Path, failpoint: str) -> None:
    with Cluster(tmp_path / "cluster", count=1) as cluster:
        (node,) = cluster.start().nodes
        cluster.space()
        node.program.kill()
        cluster.configure(node, failpoints=[f"{failpoint}=memory@1"])
        node.start()
        assert node.program.wait(WITHIN_S) == 70
        assert "this node stops: out of memory" in node.program.output()
        assert "replace the disk" not in node.program.output()


def test_a_small_address_space_is_not_reported_as_a_damaged_snapshot(tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster", count=1) as cluster:
        (node,) = cluster.start().nodes
        node.program.kill()
        limit(node, "RLIMIT_AS", 4096)
        node.start()
        assert node.program.wait(WITHIN_S) == 70
        reason = node.program.output().partition("this node stops")[2].splitlines()[0]
        assert "needs 64 GiB of address space" in reason
        assert "data directory" not in node.program.output().partition("this node stops")[2]
