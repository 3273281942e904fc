"""`make release`: build the release artifacts in `dist/`. RELEASING.md describes the whole procedure.

The build is reproducible, because the build backend is pinned and file timestamps come from the commit.
"""

import os
import re
import shutil
import subprocess
import sys
from hashlib import sha256
from pathlib import Path

import helm_python as helm

from chaos.harness import node_sdk
from runstate.version import __version__

ROOT = Path(__file__).resolve().parent.parent
DIST = ROOT / "dist"
PINS = ROOT / "ops/pinned-dev.txt"


def main() -> int:
    if problems := unready():
        print("cannot build the release:", *problems, sep="\n  ", file=sys.stderr)
        return 1
    shutil.rmtree(DIST, ignore_errors=True)
    os.environ["SOURCE_DATE_EPOCH"] = git("log", "-1", "--format=%ct")
    for source in (ROOT, ROOT / "sdk"):
        run(sys.executable, "-m", "build", f"--dependency-constraints-txt={PINS}", "--outdir", str(DIST), str(source))
    run(sys.executable, "-m", "twine", "check", "--strict", *map(str, sorted(DIST.iterdir())))
    try:
        node_sdk.ensure_installed()
        node_sdk.npm("pack", "--pack-destination", str(DIST))
    except node_sdk.NodeError as error:
        sys.exit(f"cannot build the release: {error}")
    helm.package(str(ROOT / "ops/helm"), destination=str(DIST))
    shutil.copy(ROOT / "ops/pinned.txt", DIST / f"runstate-cluster-{__version__}-pinned.txt")
    files = sorted(DIST.iterdir())
    sums = "".join(f"{sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in files)
    (DIST / "SHA256SUMS").write_text(sums, encoding="utf-8")
    print(sums, end="")
    return 0


def unready() -> list[str]:
    """Return the problems that prevent a release of this commit."""
    problems = []
    if git("status", "--porcelain"):
        problems.append("the working tree has changes that are not committed")
    if f"v{__version__}" not in git("tag", "--points-at", "HEAD").split():
        problems.append(f"this commit has no tag v{__version__}, which is the version in sdk/runstate/version.py")
    if not re.search(rf"^## \[{re.escape(__version__)}\] - \d{{4}}-\d\d-\d\d$", changelog(), re.MULTILINE):
        problems.append(f"CHANGELOG.md has no heading `## [{__version__}] - YYYY-MM-DD`")
    if problem := node_sdk.node_problem():
        problems.append(problem)
    return problems


def changelog() -> str:
    return (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")


def git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=ROOT, check=True, capture_output=True, text=True).stdout.strip()


def run(*command: str) -> None:
    """Run a command. If it fails, print its output and exit."""
    ran = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    if ran.returncode:
        sys.exit(f"{ran.stdout}\ncannot build the release: {' '.join(command)} failed")


if __name__ == "__main__":
    sys.exit(main())
