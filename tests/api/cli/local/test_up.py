"""The errors of `runstate up`. Its normal operation is tested in tests/integration/operations/test_up.py."""

import asyncio
import json
import shutil
import socket
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest

from chaos.harness.builds import tree_environ
from chaos.harness.ports import PortBlock
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually
from runstate_api.cli.local.directory import LocalCluster
from runstate_api.cli.local.provisioning import prepare
from tests.api.support.cli import run

pytestmark = pytest.mark.slow


def test_busy_port_error_suggests_another_range(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("runstate_api.cli.local.up.PORTS_SECONDS", 0.2)
    with PortBlock() as block, socket.create_server(("127.0.0.1", block.ports[1])):
        ran = run(tmp_path, "up", "--port", str(block.ports[0]))
    assert ran.status == 64
    assert ran.err.startswith(f"runstate: port {block.ports[1]} is in use; choose another range, such as --port ")
    # Nothing was started, so there is nothing to resume.
    assert not (tmp_path / ".runstate" / "n1").exists()


def test_lists_several_busy_ports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("runstate_api.cli.local.up.PORTS_SECONDS", 0.2)
    with PortBlock() as block:
        low, high = block.ports[1:3]
        with socket.create_server(("127.0.0.1", low)), socket.create_server(("127.0.0.1", high)):
            ran = run(tmp_path, "up", "--port", str(block.ports[0]))
    assert ran.err.startswith(f"runstate: ports {low}, {high} are in use; choose another range")


@pytest.mark.parametrize("flags", [("--nodes", "2"), ("--port", "65535")])
def test_number_out_of_range_is_a_usage_error(tmp_path: Path, flags: tuple[str, str]) -> None:
    ran = run(tmp_path, "up", *flags)
    assert ran.status == 64
    assert ran.err.startswith(f"runstate: {' '.join(flags)}: ")


def test_reports_an_unusable_directory(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    ran = run(tmp_path, "up", "--data", "file")
    assert ran.status == 70
    assert ran.err.startswith("runstate: failed to open file: ")


@pytest.mark.real_time("starts real nodes")
def test_existing_cluster_keeps_its_size_and_rejects_a_second_up_a_resize_and_a_restore(tmp_path: Path) -> None:
    with PortBlock() as block:
        port = str(block.ports[0])
        command = [sys.executable, "-m", "runstate_api.cli", "up", "--nodes", "1", "--port", port]
        first = Program("up", command, tmp_path / "up.log", environ=tree_environ(), directory=tmp_path)
        try:
            eventually(lambda: "Ctrl-C stops" in first.output(), what=first.log_tail)
            second = run(tmp_path, "up", "--nodes", "1", "--port", str(block.ports[4]))
            assert second.status == 70
            assert f"`runstate up` is already running in .runstate (process {first.pid})" in second.err
            assert run(tmp_path, "backup", "one").status == 0
            assert first.terminate() == 0
            assert f"stopped; run `runstate up --port {port}` to resume" in first.output()
        finally:
            first.close()
        resumed = Program(
            "up", [*command[:4], "--port", port], tmp_path / "2", environ=tree_environ(), directory=tmp_path
        )
        with closing(resumed):
            eventually(lambda: "Ctrl-C stops" in resumed.output(), what=resumed.log_tail)
            assert ("starting 1 node in" in resumed.output(), resumed.terminate()) == (True, 0)
        larger = run(tmp_path, "up", "--nodes", "3", "--port", port)
        assert larger.status == 70
        assert larger.err.startswith("runstate: .runstate holds a 1-node cluster: omit --nodes, or start a new 3-node")
        restoring = ["--nodes", "3", "--data", "three", "--restore", "one"]
        grown = Program(
            "up", [*command[:4], *restoring, "--port", port], tmp_path / "3", environ=tree_environ(), directory=tmp_path
        )
        try:
            eventually(lambda: "Ctrl-C stops" in grown.output(), what=grown.log_tail)
            assert "runstate: restored as cluster " in grown.output()
            assert grown.terminate() == 0
        finally:
            grown.close()
        shutil.rmtree(tmp_path / "three" / "n3" / "data", ignore_errors=True)  # as if it had not joined in time
        again = run(tmp_path, "up", *restoring, "--port", port)
        assert (again.status, again.err) == (
            64,
            "runstate: three already holds a cluster; to restore, pass a new directory with --data\n",
        )


def test_bootstrap_waits_for_nodes_that_take_minutes_to_start(tmp_path: Path) -> None:
    with asyncio.Runner() as runner, PortBlock() as block, closing(LocalCluster(tmp_path, 3, block.ports[0])) as local:
        runner.get_loop().time = lambda: 1000 * time.monotonic()
        with pytest.raises(TimeoutError):
            runner.run(asyncio.wait_for(prepare(local, print), 300))


def test_is_not_ready_until_the_cluster_has_raised_its_level(tmp_path: Path) -> None:
    with PortBlock() as block:
        command = [sys.executable, "-m", "runstate_api.cli", "up", "--nodes", "1", "--port", str(block.ports[0])]
        held = tree_environ() | {"RUNSTATE_NODE_MAX_FEATURE_LEVEL": "8"}
        with closing(Program("up", command, tmp_path / "held.log", environ=held, directory=tmp_path)) as up:
            eventually(lambda: "waiting for feature level 9" in up.output(), what=up.log_tail)
            assert "`max_feature_level` (n1: " in up.output()
            assert up.terminate() == 0
            assert "export " not in up.output()
        with closing(Program("up", command, tmp_path / "up.log", environ=tree_environ(), directory=tmp_path)) as up:
            eventually(lambda: "Ctrl-C stops" in up.output(), what=up.log_tail)
            assert run(tmp_path, "cluster", "feature-level").out.startswith("the cluster uses feature level 9\n")
            assert up.terminate() == 0


def test_reports_why_a_node_cannot_start(tmp_path: Path) -> None:
    with PortBlock() as block:
        command = [sys.executable, "-m", "runstate_api.cli", "up", "--nodes", "1", "--port", str(block.ports[0])]
        (tmp_path / ".runstate" / "n1").mkdir(parents=True)
        (tmp_path / ".runstate" / "cluster.json").write_text('{"nodes": 1}')
        (tmp_path / ".runstate" / "n1" / "data").write_text("no directory")
        up = Program("up", command, tmp_path / "up.log", environ=tree_environ(), directory=tmp_path)
        try:
            died = "n1 died: exit status 64; last log line: data = "
            eventually(lambda: died in up.output(), what=up.log_tail)
            assert "must be a directory; restarting in" in up.output()
            assert up.terminate() == 0
        finally:
            up.close()


def test_does_not_start_when_a_quorum_of_wals_is_missing(tmp_path: Path) -> None:
    folder = tmp_path / ".runstate"
    for name in ("n1", "n2", "n3"):
        (folder / name / "data").mkdir(parents=True)
    (folder / "n3" / "data" / "journal").mkdir()
    (folder / "cluster.json").write_text('{"nodes": 3, "clusterId": "c"}')
    with PortBlock() as block:
        ran = run(tmp_path, "up", "--port", str(block.ports[0]))
    assert ran.status == 70
    assert ran.err.endswith(
        "runstate: failed to start cluster c in .runstate: quorum is lost because the WAL is missing on n1, n2. Put "
        "the data directories back. If they are permanently lost, run `runstate recover --config "
        f"{folder}/n3/node.toml` to recover from n3\n"
    )
    shutil.rmtree(folder / "n3" / "data")
    with PortBlock() as block:
        ran = run(tmp_path, "up", "--port", str(block.ports[0]))
    assert ran.err.endswith("Put the data directories back, or delete the directory to start from scratch\n")


@pytest.mark.parametrize(
    ("found", "said"),
    [
        (
            {"n1": "a", "n2": "b", "n3": "b"},
            "n2, n3 was recovered as cluster b, but the data of n1 still belongs to cluster a: move ",
        ),
        ({"n1": "c", "n2": "b"}, "were recovered separately: n1 as cluster c, n2 as cluster b. These clusters cannot"),
    ],
)
def test_does_not_start_with_two_clusters_in_one_directory(tmp_path: Path, found: dict[str, str], said: str) -> None:
    folder = tmp_path / ".runstate"
    for name, cluster_id in found.items():
        (folder / name / "data").mkdir(parents=True)
        identity = {"format": 2, "nodeId": name, "incarnation": 1, "clusterId": cluster_id}
        (folder / name / "data" / "identity.json").write_text(json.dumps(identity))
    state = '{"nodes": 3, "clusterId": "a"}'
    (folder / "cluster.json").write_text(state)
    with PortBlock() as block:
        ran = run(tmp_path, "up", "--port", str(block.ports[0]))
    assert ran.status == 70
    assert said in ran.err
    assert (folder / "cluster.json").read_text() == state


@pytest.mark.parametrize("text", ["loop", "d" * 5_000, "\udcff"])
def test_rejects_an_invalid_data_path(tmp_path: Path, text: str) -> None:
    (tmp_path / "loop").symlink_to("loop")
    ran = run(tmp_path, "up", "--data", text)
    assert ran.status == 64
    assert ran.err.startswith("runstate: --data "), ran.err
    assert "is not a valid path" in ran.err
    assert len(ran.err.splitlines()) == 1, ran.err
