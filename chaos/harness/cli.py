"""Run the `runstate` command as a subprocess against a cluster of real nodes."""

import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from chaos.harness.builds import tree_environ
from chaos.harness.cluster import Cluster

COMMAND_SECONDS = 60


@dataclass(frozen=True)
class CommandResult:
    """The exit status, stdout and stderr of a command."""

    status: int
    out: str
    err: str


def run(folder: Path, *arguments: str, environ: dict[str, str] | None = None) -> CommandResult:
    """Run one `runstate` command in `folder`, ignoring the shell's RUNSTATE_* variables."""
    ran = subprocess.run(
        [sys.executable, "-m", "runstate_api.cli", *arguments],
        cwd=folder,
        env={**tree_environ(), **(environ or {})},
        capture_output=True,
        text=True,
        timeout=COMMAND_SECONDS,
        check=False,
    )
    return CommandResult(ran.returncode, ran.stdout, ran.stderr)


def operator_flags(cluster: Cluster, urls: Sequence[str] = ()) -> list[str]:
    """Return the flags that give a command the operator key, and `urls` or else the cluster's endpoints."""
    key = cluster.directory / "operator.key"
    return ["--endpoints", ",".join(urls or cluster.urls), "--operator-key-file", str(key)]
