"""Install and build the TypeScript SDK, and let Node programs import it.

    python -m chaos.harness.node_sdk node      exit with status 1 unless a supported Node and npm are on PATH
    python -m chaos.harness.node_sdk install   install the development dependencies if they are outdated
    python -m chaos.harness.node_sdk build     build the package if it is outdated
    python -m chaos.harness.node_sdk SCRIPT    run a script of package.json, such as `check`

Without a supported Node, the last three print that they are skipped and succeed.
"""

import fcntl
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

NAME = "runstate-cluster-sdk"
PACKAGE = Path(__file__).resolve().parents[2] / "sdk" / "typescript"

_OLDEST_NODE = 26
# npm writes this file at the end of a successful installation.
_INSTALLED = PACKAGE / "node_modules" / ".package-lock.json"
_BUILT = PACKAGE / "dist" / ".built"


class NodeError(RuntimeError):
    """Node is missing, or an npm command failed."""


def is_supported(version: str) -> bool:
    """Return whether the output of `node --version` satisfies `engines` in package.json."""
    found = re.match(r"v(\d+)\.", version)
    return found is not None and int(found[1]) >= _OLDEST_NODE


@cache
def node_problem() -> str | None:
    """Return why the SDK cannot be built on this machine, or None if it can."""
    needed = f"Node {_OLDEST_NODE}+ and npm are required"
    if shutil.which("node") is None:
        return f"{needed}, but node is not on PATH"
    version = subprocess.run(["node", "--version"], capture_output=True, text=True, check=False).stdout.strip()
    if not is_supported(version):
        return f"{needed}, but node is {version or 'not working'}"
    return None if shutil.which("npm") else f"{needed}, but npm is not on PATH"


def has_node() -> bool:
    """Return whether a supported Node and npm are on PATH."""
    return node_problem() is None


def ensure_installed() -> None:
    """Install the development dependencies, unless they are newer than the lock file."""
    if problem := node_problem():
        raise NodeError(f"cannot build the TypeScript SDK: {problem}")
    with _locked():
        if _is_outdated(_INSTALLED, PACKAGE / "package-lock.json"):
            print("installing the TypeScript SDK's development dependencies", file=sys.stderr)
            npm("ci", "--include=dev", "--ignore-scripts")


def ensure_built() -> None:
    """Install the dependencies and build `dist/` if a source has changed. Several processes may call this at once."""
    ensure_installed()
    with _locked():
        # Directories are included, because deleting a file changes only the time of its directory.
        sources = [PACKAGE / "src", *(PACKAGE / "src").rglob("*")]
        if _is_outdated(_BUILT, _INSTALLED, PACKAGE / "tsconfig.json", PACKAGE / "scripts" / "build.js", *sources):
            started = time.time()
            npm("run", "build")
            _BUILT.touch()
            os.utime(_BUILT, (started, started))  # an edit during the build makes it outdated


def prepare_project(directory: Path) -> Path:
    """Build the SDK, and make `directory` a project of ES modules that can import it by name. Return `directory`."""
    ensure_built()
    link = directory / "node_modules" / NAME
    link.parent.mkdir(parents=True, exist_ok=True)
    if not link.is_symlink():
        link.symlink_to(PACKAGE, target_is_directory=True)
    if not (manifest := directory / "package.json").exists():
        manifest.write_text('{ "private": true, "type": "module" }\n', encoding="utf-8")
    return directory


def npm(*arguments: str, cwd: Path = PACKAGE) -> str:
    """Run npm and return its standard output. If it fails, raise `NodeError` with all of its output."""
    command = ["npm", "--no-audit", "--no-fund", "--no-update-notifier", *arguments]
    done = subprocess.run(command, cwd=cwd, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode:
        raise NodeError(f"{done.stdout}{done.stderr}\n`npm {' '.join(arguments)}` failed in {cwd}")
    return done.stdout


def _is_outdated(stamp: Path, *sources: Path) -> bool:
    return not stamp.exists() or any(source.stat().st_mtime > stamp.stat().st_mtime for source in sources)


@contextmanager
def _locked() -> Iterator[None]:
    """Lock the package's directory itself: a lock file in `dist/` or `node_modules/` would be deleted while held."""
    descriptor = os.open(PACKAGE, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def main(task: str) -> str | None:
    """Run a task, and return the error message if it fails."""
    problem = node_problem()
    if task == "node":
        return problem
    try:
        if problem:
            print(f"skipped the TypeScript SDK's {'build and tests' if task == 'build' else task}: {problem}")
        elif task == "install":
            ensure_installed()
        elif task == "build":
            ensure_built()
        else:
            ensure_installed()
            print(npm("run", "--silent", task), end="")
    except NodeError as error:
        return str(error)
    return None


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]) if len(sys.argv) == 2 else __doc__)
