"""Run the `runstate` command as a subprocess against a cluster of real nodes."""

import subprocess
import sys
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryFile

from chaos.harness.builds import tree_environ
from chaos.harness.cluster import Cluster
from chaos.harness.fork_server import ForkedProcess, fork_server_for_commands

COMMAND_SECONDS = 60


@dataclass(frozen=True)
class CommandResult:
    """The exit status, stdout and stderr of a command."""

    status: int
    out: str
    err: str


def run(folder: Path, *arguments: str, environ: dict[str, str] | None = None) -> CommandResult:
    """Run one `runstate` command in `folder`, ignoring the shell's RUNSTATE_* variables."""
    command, variables = [sys.executable, "-m", "runstate_api.cli", *arguments], tree_environ() | (environ or {})
    # A fork server dies with the thread that started it, and its children cannot change the interpreter's settings.
    by_fork = threading.current_thread() is threading.main_thread()
    by_fork &= all(name.startswith("RUNSTATE_") for name in environ or {})
    with TemporaryFile() as out, TemporaryFile() as err:
        process: ForkedProcess | subprocess.Popen[bytes]
        if by_fork:
            process = fork_server_for_commands().spawn(command, out, err, variables, folder.absolute())
        else:
            process = subprocess.Popen(command, cwd=folder, env=variables, stdout=out, stderr=err)
        try:
            status = process.wait(COMMAND_SECONDS)
        finally:
            process.kill()
            process.wait()
        out.seek(0)
        err.seek(0)
        return CommandResult(status, out.read().decode(), err.read().decode())


def operator_flags(cluster: Cluster, urls: Sequence[str] = ()) -> list[str]:
    """Return the flags that give a command the operator key, and `urls` or else the cluster's endpoints."""
    key = cluster.directory / "operator.key"
    return ["--endpoints", ",".join(urls or cluster.urls), "--operator-key-file", str(key)]
