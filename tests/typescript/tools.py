"""Run the TypeScript SDK's development tools. `npm exec` would add a second of CPU time to each."""

import subprocess
from pathlib import Path

from chaos.harness.node_sdk import PACKAGE

TOOLS = PACKAGE / "node_modules" / ".bin"


def run(*command: str | Path, cwd: Path) -> str:
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout


def tsc(project: Path) -> None:
    # In so short a run, V8's optimizing compiler costs more CPU time than it saves.
    run("node", "--no-opt", TOOLS / "tsc", "--pretty", cwd=project)
