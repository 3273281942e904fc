"""`runstate up` end to end: started from a shell, stopped with Ctrl-C, and restarted on the same data."""

import json
import os
import shutil
import signal
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest

from chaos.harness.builds import ROOT, cli_module, tree_environ
from chaos.harness.cli import run as cli
from chaos.harness.http import NO_RESPONSE, call
from chaos.harness.ports import HOST, PortBlock
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually
from runstate_api.cli.node.recover import ACCEPT_FLAG

pytestmark = pytest.mark.slow

READY_SECONDS = 90.0
AT_LEVEL = """
import runpy
from runstate_statemachine.schema import log_entry

log_entry.FEATURE_LEVEL = {level}
runpy.run_module("runstate_api.cli", run_name="__main__")
"""


class Up:
    """One `runstate up` in a process group of its own, as a shell would start it."""

    def __init__(self, folder: Path, port: int, *arguments: str, tree: Path = ROOT, level: int | None = None) -> None:
        """With `level`, the command leaves the cluster there, although the nodes' release supports more."""
        program = ["-m", cli_module(tree)] if level is None else ["-c", AT_LEVEL.format(level=level)]
        command = [sys.executable, *program, "up", "--data", "here", "--port", str(port), *arguments]
        self.data = folder / "here"
        self.program = Program(
            "up", command, folder / "up.log", environ=tree_environ(tree), directory=folder, group=True
        )

    def wait_ready(self) -> dict[str, str]:
        """Wait for the printed environment settings, and return them as variables."""

        def look() -> bool:
            assert self.program.alive, self.program.log_tail()
            return "Ctrl-C stops" in self.program.output()

        eventually(look, within_seconds=READY_SECONDS, what=self.program.log_tail)
        lines = [line for line in self.program.output().splitlines() if line.startswith("export ")]
        return dict(line.removeprefix("export ").split("=", 1) for line in lines)

    def children(self) -> list[psutil.Process]:
        return psutil.Process(self.program.pid).children(recursive=True)

    def press_ctrl_c(self) -> None:
        os.killpg(self.program.pid, signal.SIGINT)


@contextmanager
def up(folder: Path, port: int, *arguments: str, tree: Path = ROOT, level: int | None = None) -> Iterator[Up]:
    started = Up(folder, port, *arguments, tree=tree, level=level)
    try:
        yield started
    finally:
        started.program.close()


def _do(environment: dict[str, str], url: str, method: str, path: str, body: object = None) -> dict[str, Any]:
    reply = call(
        url, method, f"/v1/spaces/{environment['RUNSTATE_SPACE_ID']}{path}", body, key=environment["RUNSTATE_API_KEY"]
    )
    assert reply.status < 300, reply
    return reply.body


def _hold(environment: dict[str, str], url: str) -> dict[str, Any]:
    run = _do(environment, url, "PUT", "/runs/up", {})["id"]
    body = {"key": "lock", "scopeId": run, "holder": "h", "holderSession": "s", "leaseSeconds": 3600}
    return _do(environment, url, "POST", "/claims", body)


def test_up_stops_on_ctrl_c_and_resumes_with_its_data(tmp_path: Path) -> None:
    with PortBlock() as block:
        port = block.ports[0]
        urls = [f"http://{HOST}:{port + number}" for number in range(3)]
        with up(tmp_path, port) as first:
            environment = first.wait_ready()
            assert environment["RUNSTATE_BASE_URL"] == urls[0]
            assert environment["RUNSTATE_ENDPOINTS"] == ",".join(urls)
            assert f" {urls[0]}/console (sign in with the API key above)" in first.program.output()
            file = first.data / "env"
            assert stat.S_IMODE(file.stat().st_mode) == 0o600
            written = dict(line.split("=", 1) for line in file.read_text().splitlines())
            assert written.items() > environment.items()
            assert "RUNSTATE_OPERATOR_KEY" in written
            assert written["RUNSTATE_OPERATOR_KEY"] not in first.program.output()
            assert f"`--data {first.data}`" in first.program.output()
            held = _hold(environment, urls[-1])
            children = first.children()
            assert len(children) == 3
            first.press_ctrl_c()
            assert first.program.wait(20) == 0, first.program.log_tail()
            gone, alive = psutil.wait_procs(children, timeout=5)
            assert not alive
            assert len(gone) == 3

        with up(tmp_path, port) as second:
            assert second.wait_ready() == environment
            for url in urls:
                renewed = _do(environment, url, "POST", "/claims/lock/renew", {"token": held["token"]})
                assert renewed["generation"] == held["generation"]


def test_up_serves_https_with_its_own_ca(tmp_path: Path) -> None:
    """The commands find the CA in the directory. A client that trusts only public CAs cannot connect."""
    with PortBlock() as block, up(tmp_path, block.ports[0], "--nodes", "1", "--https") as started:
        environment = started.wait_ready()
        url = f"https://{HOST}:{block.ports[0]}"
        assert environment["RUNSTATE_BASE_URL"] == url
        status = cli(tmp_path, "status", "--data", str(started.data))
        assert (status.status, url in status.out) == (0, True), status
        assert cli(tmp_path, "runs", environ=environment).status == 0
        stranger = cli(tmp_path, "runs", environ={**environment, "RUNSTATE_CA_FILE": ""})
        assert "its certificate is not accepted" in stranger.err


def test_up_restarts_killed_node_and_leaves_no_orphans(tmp_path: Path) -> None:
    with PortBlock() as block, up(tmp_path, block.ports[0], "--nodes", "1") as running:
        environment = running.wait_ready()
        urls = environment["RUNSTATE_ENDPOINTS"].split(",")
        held = _hold(environment, urls[0])
        before = {child.pid for child in running.children()}
        victim = max(before)
        os.kill(victim, signal.SIGKILL)

        def whole() -> bool:
            try:
                ready = [call(url, "GET", "/readyz", within_seconds=1).status == 200 for url in urls]
            except NO_RESPONSE:
                return False
            now = {child.pid for child in running.children()}
            return all(ready) and victim not in now and len(now) == len(urls)

        eventually(whole, within_seconds=READY_SECONDS, what=running.program.log_tail)
        assert "died: SIGKILL" in running.program.output()
        for url in urls:
            assert _do(environment, url, "POST", "/claims/lock/renew", {"token": held["token"]})["generation"] == 1

        children = running.children()
        running.program.kill()
        _, alive = psutil.wait_procs(children, timeout=5)
        assert not alive


def test_up_creates_new_key_when_env_file_is_missing(tmp_path: Path) -> None:
    with PortBlock() as block:
        with up(tmp_path, block.ports[0], "--nodes", "1") as first:
            before = first.wait_ready()
            run = _do(before, before["RUNSTATE_BASE_URL"], "PUT", "/runs/kept", {})
            me = call(before["RUNSTATE_BASE_URL"], "GET", "/v1/whoami", key=before["RUNSTATE_API_KEY"]).body
            assert me["permissions"] == ["content", "read", "resource_config", "work"]
            first.press_ctrl_c()
            first.program.wait(20)
        (first.data / "env").unlink()
        with up(tmp_path, block.ports[0], "--nodes", "1") as second:
            after = second.wait_ready()
            assert after["RUNSTATE_API_KEY"] != before["RUNSTATE_API_KEY"]
            assert after["RUNSTATE_SPACE_ID"] == before["RUNSTATE_SPACE_ID"]
            assert _do(after, after["RUNSTATE_BASE_URL"], "PUT", "/runs/kept", {}) == run


def test_up_runs_a_recovered_cluster(tmp_path: Path) -> None:
    """`up` runs the cluster that `runstate recover` created from the last of three disks."""
    with PortBlock() as block:
        port = block.ports[0]
        with up(tmp_path, port) as first:
            before = first.wait_ready()
            run = _do(before, before["RUNSTATE_BASE_URL"], "PUT", "/runs/kept", {})
            first.press_ctrl_c()
            first.program.wait(20)
        for name in ("n1", "n3"):
            shutil.rmtree(first.data / name / "data")
        with up(tmp_path, port) as refused:
            assert refused.program.wait(20) == 70
            said = f"`runstate recover --config {first.data}/n2/node.toml` to recover from n2"
            assert said in refused.program.output()
        config = str(first.data / "n2" / "node.toml")
        recovered = cli(tmp_path, "recover", "--config", config, ACCEPT_FLAG)
        assert recovered.status == 0, recovered.err
        cluster_id = recovered.out.split()[3]
        with up(tmp_path, port) as killed:  # before any node has joined, so n2 is the only voter
            eventually(
                lambda: f"the cluster was recovered: its ID is now {cluster_id}" in killed.program.output(),
                within_seconds=20,
                what=killed.program.log_tail,
            )
            killed.program.kill()
        for name in ("n1", "n3"):
            shutil.rmtree(first.data / name / "data", ignore_errors=True)
        with up(tmp_path, port) as second:
            after = second.wait_ready()
            assert after == before
            for url in after["RUNSTATE_ENDPOINTS"].split(","):
                assert _do(after, url, "PUT", "/runs/kept", {}) == run
            assert json.loads((first.data / "cluster.json").read_text())["clusterId"] == cluster_id
