"""`runstate node probe` and SIGHUP, with a node started as a service manager would start it."""

import signal
import socket
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.harness.builds import tree_environ
from chaos.harness.cli import CommandResult
from chaos.harness.cluster import Cluster, Node
from chaos.harness.processes import Program
from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate_api.cli import main
from tests.api.support.cli import run

pytestmark = pytest.mark.slow


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    """A node that has not been started."""
    with Cluster(tmp_path / "cluster", count=1) as cluster:
        yield cluster.nodes[0]


def probe(node: Node, *flags: str) -> CommandResult:
    return run(node.config_path.parent, "node", "probe", "--config", str(node.config_path), *flags)


@pytest.mark.real_time("starts real nodes")
def test_probes_liveness_and_readiness_and_sighup_reloads_logging(node: Node, tmp_path: Path) -> None:
    assert probe(node) == CommandResult(
        1, "", f"runstate: n1 at {node.url.removeprefix('http://')}: Connection refused\n"
    )

    command = [sys.executable, "-m", "runstate_api.cli", "node", "--config", str(node.config_path)]
    program = Program("node", command, tmp_path / "log", environ=tree_environ())
    try:
        assert probe(node, "--wait", str(HANG_SECONDS)).status == 0, program.log_tail()
        waits = probe(node, "--ready")
        assert waits.status == 1
        assert "the node is waiting for `runstate bootstrap`" in waits.err
        assert run(tmp_path, "bootstrap", "--quiet-period", "0", "--config", str(node.config_path)).status == 0
        assert probe(node, "--ready", "--wait", str(HANG_SECONDS)).status == 0, program.log_tail()

        file = node.config_path.read_text()
        node.config_path.write_text('log_format = "json"\nheartbeat_ms = 40\n' + file)
        program.send(signal.SIGHUP)
        eventually(lambda: "heartbeat_ms changed" in program.output(), what=program.log_tail)
        assert '"message": "SIGHUP: log_level is info, log_format is json"' in program.output()

        node.config_path.write_text('log_format = "nothing"\n' + file)
        program.send(signal.SIGHUP)
        eventually(lambda: "SIGHUP: failed to reload" in program.output(), what=program.log_tail)
        assert program.terminate() == 0
    finally:
        program.close()


@pytest.mark.parametrize("seconds", ["-1", "86401"])
def test_rejects_a_wait_out_of_range(node: Node, seconds: str) -> None:
    assert probe(node, "--wait", seconds).status == 64


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        (b"SSH-2.0-x\r\n", "the server at this address is not a runstate node"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n[]", "the server at this address is not a runstate node"),
        (
            b'HTTP/1.1 200 OK\r\nContent-Length: 13\r\n\r\n{"node":"n2"}',
            "a different node is listening at this address",
        ),
    ],
)
def test_fails_when_another_server_responds(
    node: Node, capsys: pytest.CaptureFixture[str], answer: bytes, said: str
) -> None:
    host, _, port = node.url.removeprefix("http://").partition(":")
    with socket.create_server((host, int(port))) as server:

        def serve() -> None:
            connection, _ = server.accept()
            with connection:
                connection.recv(1000)
                connection.sendall(answer)

        thread = threading.Thread(target=serve)
        thread.start()
        assert main(["node", "probe", "--config", str(node.config_path)]) == 1
        thread.join()
    assert capsys.readouterr().err == f"runstate: n1 at {host}:{port}: {said}\n"
