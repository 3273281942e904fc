"""`runstate tail` prints every event once while real nodes are killed."""

import json
import signal
import sys
from pathlib import Path

import pytest

from chaos.harness.builds import tree_environ
from chaos.harness.cluster import Cluster
from chaos.harness.processes import Program
from chaos.harness.waiting import HANG_SECONDS, eventually

pytestmark = pytest.mark.slow

COMMAND = [sys.executable, "-m", "runstate_api.cli", "tail", "--json"]


def test_every_event_comes_once_and_in_order_whichever_node_dies(crashable_cluster: Cluster, tmp_path: Path) -> None:
    cluster, space = crashable_cluster, crashable_cluster.space()
    leader = cluster.leader()
    space.do(leader, "PUT", "/runs/first", {})
    command = [*COMMAND, "--types", "scope.created"]
    environ = tree_environ() | space.environ(leader)
    tail = Program("tail", command, tmp_path / "tail.log", environ=environ)
    cluster.programs.append(tail)

    def names() -> list[str]:
        return [json.loads(line)["payload"]["name"] for line in tail.output().splitlines() if line.startswith("{")]

    try:
        eventually(lambda: names() == ["first"], what=tail.log_tail)
        wanted = ["first"]
        for victim in (leader, None):
            if victim is not None:
                victim.program.kill()
            for number in range(5):
                wanted.append(f"r{len(wanted)}-{number}")
                path = f"/runs/{wanted[-1]}"
                space.retry_while_unavailable(lambda path=path: space.call(cluster.leader(), "PUT", path, {}))  # type: ignore[misc]
            eventually(lambda: names() == wanted, what=tail.log_tail)
            if victim is not None:
                cluster.restart([victim])
        for node in cluster.nodes:
            node.program.kill()
        eventually(lambda: "no event will be missed" in tail.output(), what=tail.log_tail)
        cluster.restart(cluster.nodes)
        space.do(cluster.leader(), "PUT", "/runs/last", {})
        eventually(lambda: names() == [*wanted, "last"], what=tail.log_tail)
        assert "reconnected after" in tail.output()
        tail.send(signal.SIGINT)
        assert tail.wait(HANG_SECONDS) == 130
        assert "Traceback" not in tail.output()
    finally:
        tail.close()
