"""`runstate node` as a process: signals, exit statuses and startup errors."""

import os
import signal
import socket
import sys
from pathlib import Path

import pytest

from chaos.harness.builds import tree_environ
from chaos.harness.cli import run
from chaos.harness.cluster import Cluster
from chaos.harness.ports import PortBlock
from chaos.harness.processes import Program
from chaos.harness.waiting import HANG_SECONDS, eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def single(tmp_path: Path) -> Cluster:
    return Cluster(tmp_path / "cluster", count=1)


def test_node_waits_for_bootstrap_and_stops_on_sigterm(single: Cluster) -> None:
    with single:
        (node,) = single.nodes
        node.start()
        waiting = "the node is waiting for `runstate bootstrap`, or is still replaying its log"
        eventually(lambda: node.readiness().get("reason") == waiting, what=node.program.log_tail)
        assert node.program.terminate() == 0


def test_sigterm_stops_a_serving_node_gracefully(single: Cluster) -> None:
    with single:
        (node,) = single.start().nodes
        assert node.program.terminate() == 0
        words = node.program.output()
        assert "INFO runstate.node: SIGTERM: stopping" in words
        assert words.rstrip().endswith("INFO runstate.node: node n1 stopped")


def test_log_lines_have_time_level_and_logger(single: Cluster) -> None:
    with single:
        (node,) = single.start().nodes
        lines = node.program.output().splitlines()
        assert lines
        for line in lines:
            time, level, logger = line.split(" ")[:3]
            assert (len(time), time[-1]) == (len("2030-01-01T00:00:00.000Z"), "Z")
            assert level in ("INFO", "WARNING")
            assert logger.endswith(":")


@pytest.mark.real_time("starts real nodes")
def test_secrets_are_not_logged(tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster", count=1, options={"log_level": "debug"}) as cluster:
        (node,) = cluster.start().nodes
        space = cluster.space()
        run_id = space.do(node, "PUT", "/runs/r", {})["id"]
        body = {"key": "k", "scopeId": run_id, "holder": "h", "holderSession": "s"}
        token = space.do(node, "POST", "/claims", body)["token"]
        operator_key = (cluster.directory / "operator.key").read_text()
        node.program.terminate()
        for secret in (space.key, token, operator_key):
            assert secret not in node.program.output()


def test_ctrl_c_is_left_to_the_supervisor(single: Cluster) -> None:
    with single:
        (node,) = single.start().nodes
        node.program.send(signal.SIGINT)
        node.program.send(signal.SIGHUP)
        assert node.ready
        assert node.program.terminate() == 0
        assert "SIGINT" not in node.program.output()


def test_ctrl_c_stops_a_node_without_a_supervisor(single: Cluster, tmp_path: Path) -> None:
    with single:
        (node,) = single.nodes
        command = [sys.executable, "-m", "runstate_api.cli", "node", "--config", str(node.config_path)]
        program = Program("alone", command, tmp_path / "alone.log", environ=tree_environ())
        try:
            eventually(lambda: "node" in node.readiness(), what=program.log_tail)
            program.send(signal.SIGINT)
            assert program.wait(HANG_SECONDS) == 0, program.log_tail()
        finally:
            program.close()


def test_exits_if_its_supervisor_is_gone(single: Cluster, tmp_path: Path) -> None:
    with single:
        (node,) = single.nodes
        ran = run(tmp_path, "node", "--config", str(node.config_path), "--supervisor", str(os.getpid() + 100_000))
        assert (ran.status, ran.out, ran.err) == (70, "", "")


def test_reports_every_invalid_option(tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text('id = "n 1"\nlisten = "here"\ndata = "d"\n[peers]\nn1 = "127.0.0.1:1"\n')
    ran = run(tmp_path, "node", "--config", "node.toml", "--heartbeat-ms", "0")
    assert ran.status == 64
    told = [line.split(" ")[2] for line in ran.err.splitlines()[1:]]
    assert {"id", "listen", "peers", "heartbeat_ms"} <= set(told)


def test_reports_an_invalid_operator_key_file(single: Cluster, tmp_path: Path) -> None:
    (tmp_path / "key").write_text("short")
    with single:
        ran = run(tmp_path, "node", "--config", str(single.nodes[0].config_path), "--operator-key-file", "key")
    assert ran.status == 64
    assert ran.err.startswith("runstate: operator_key_file "), ran.err
    assert len(ran.err.splitlines()) == 1, ran.err


def test_reports_a_port_in_use(single: Cluster, tmp_path: Path) -> None:
    with single, PortBlock() as other, socket.create_server(("127.0.0.1", other.ports[0])):
        taken = f"127.0.0.1:{other.ports[0]}"
        ran = run(tmp_path, "node", "--config", str(single.nodes[0].config_path), "--listen", taken)
        assert ran.status == 70
        assert f"CRITICAL runstate.node: failed to listen for clients on {taken}" in ran.err


def test_reports_a_data_directory_in_use(single: Cluster, tmp_path: Path) -> None:
    with single, PortBlock() as other:
        (node,) = single.start().nodes
        listen = f"127.0.0.1:{other.ports[0]}"
        ran = run(tmp_path, "node", "--config", str(node.config_path), "--listen", listen)
        assert ran.status == 70
        last = ran.err.splitlines()[-1]
        assert (
            f"CRITICAL runstate.node: this node cannot start: {node.data} is in use by process {node.program.pid}"
            in last
        )
