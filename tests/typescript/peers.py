"""Start the Node and Python programs of the interoperability tests, and read the JSON lines that they report."""

import json
import shutil
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.builds import tree_environ
from chaos.harness.node_sdk import PACKAGE
from chaos.harness.processes import Program
from chaos.harness.waiting import HANG_SECONDS, eventually

NODE_PROGRAMS = PACKAGE / "test" / "programs"
# Added to the environment of a Node peer of an in-memory server, this lets it outlast a pause of that server.
LONG_TIMERS = {"NODE_OPTIONS": f"--import={(PACKAGE / 'test' / 'support' / 'timings.js').as_uri()}"}


class Peer(Program):
    def reports(self, kind: str) -> list[dict[str, Any]]:
        """Return the complete reports of this kind, without the `kind` field. Warnings are not JSON."""
        lines = [line for line in self.output().split("\n")[:-1] if line.startswith('{"kind"')]
        reports = [json.loads(line, object_hook=_revive) for line in lines]
        return [report for report in reports if report.pop("kind") == kind]

    def wait_for(self, kind: str, count: int = 1) -> list[dict[str, Any]]:
        def poll() -> bool:
            alive = self.alive
            enough = len(self.reports(kind)) >= count
            assert enough or alive, self.log_tail()
            return enough

        eventually(poll, within_seconds=HANG_SECONDS, what=lambda: f"{count} × {kind} from {self.log_tail()}")
        return self.reports(kind)

    def outcome(self) -> dict[str, Any]:
        """Wait for `peer.js` to exit by itself, and return the result or error of its action."""
        [outcome] = self.wait_for("outcome")
        assert self.wait(HANG_SECONDS) == 0, self.log_tail()
        return outcome


def _revive(fields: dict[str, Any]) -> Any:
    return int(fields["bigint"]) if fields.keys() == {"bigint"} else fields


class Peers:
    """The programs of one test. Each takes the RUNSTATE_* variables of its cluster as `environ`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.started: list[Peer] = []

    def node(self, environ: Mapping[str, str], action: str, /, **arguments: Any) -> Peer:
        """Start an action of `peer.js`."""
        return self._start(action, [*_node("peer.js"), action, json.dumps(arguments)], environ)

    def swarm_worker(self, environ: Mapping[str, str], language: str, role: str) -> Peer:
        python = [sys.executable, "-m", "tests.typescript.programs.swarm_worker"]
        command = _node("swarm-worker.js") if language == "node" else python
        return self._start(f"{language}-{role}", [*command, role], environ)

    def _start(self, name: str, command: list[str], environ: Mapping[str, str]) -> Peer:
        log = self._folder / f"{len(self.started)}-{name}.log"
        self.started.append(Peer(name, command, log, environ={**tree_environ(), **environ}))
        return self.started[-1]


def _node(program: str) -> list[str]:
    return [shutil.which("node"), str(NODE_PROGRAMS / program)]


@pytest.fixture
def peers(tmp_path: Path) -> Iterator[Peers]:
    made = Peers(tmp_path / "peers")
    yield made
    for peer in made.started:
        peer.close()
