"""Run the server from a source tree: this one, or that of an earlier release."""

import io
import os
import subprocess
import tarfile
from pathlib import Path

ROOT = Path(__file__).parents[2]
SOURCE_ROOTS = ("statemachine", "cluster", "api")
# aiohttp and httpx parse the public CA bundle at startup, and so does Node if it has extra CAs. That takes 0.1 s in
# every process, and no test needs it.
NO_PUBLIC_CAS = {"SSL_CERT_FILE": "", "SSL_CERT_DIR": os.devnull, "NODE_EXTRA_CA_CERTS": ""}


def baseline_commits() -> dict[int, str]:
    """Return the commit that released each feature level. Every later build must stay compatible with all of them."""
    lines = (ROOT / "tests/compatible-since").read_text().splitlines()
    return {int(level): commit for level, commit in map(str.split, lines)}


def baseline_commit(level: int = 1) -> str:
    """Return the commit that released a feature level."""
    return baseline_commits()[level]


def unpack_baseline(folder: Path, level: int = 1) -> Path:
    """Extract a level's baseline into the folder and return it. Raises CalledProcessError if git does not have it."""
    archive = subprocess.run(["git", "archive", baseline_commit(level)], cwd=ROOT, stdout=subprocess.PIPE, check=True)
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        files.extractall(folder)
    return folder


def cli_module(tree: Path = ROOT) -> str:
    """Return the module that `python -m` runs as the `runstate` command of this tree.

    The name differs in the first baseline. With today's name, Python would run the installed current build instead.
    """
    for module, path in (("runstate_api.cli", "api/runstate_api/cli"), ("api.cli", "api/cli")):
        if (tree / path / "__main__.py").is_file():
            return module
    raise AssertionError(f"{tree} is not a runstate source tree")


def tree_environ(tree: Path = ROOT) -> dict[str, str]:
    """Return an environment that imports the server from this tree and ignores the shell's RUNSTATE_* variables."""
    environ = {name: value for name, value in os.environ.items() if not name.startswith("RUNSTATE_")}
    roots = [tree / name for name in SOURCE_ROOTS if (tree / name / f"runstate_{name}").is_dir()]
    environ["PYTHONPATH"] = os.pathsep.join(map(str, [tree, *roots]))
    return environ | NO_PUBLIC_CAS
