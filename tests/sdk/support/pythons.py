"""Find the Pythons that the SDK supports, and build an environment for each.

Run as a module, it prints the versions that are missing.
"""

import fcntl
import hashlib
import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

from tests.pins import SDK_PINS, constraints

RELEASES = ("3.13", "3.14", "3.15")
SDK = Path(__file__).resolve().parents[3] / "sdk"
TEST_PACKAGES = re.findall(r"^\w.*", Path(__file__).with_suffix(".in").read_text(), re.MULTILINE)


def found(release: str) -> Path | None:
    """Return a working interpreter of this version from pyenv, `build/pythons` or PATH, or None."""
    if release == f"{sys.version_info.major}.{sys.version_info.minor}":
        return Path(sys.executable)
    versions = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv") / "versions"
    candidates = [*sorted(versions.glob(f"{release}.*/bin/python"), reverse=True)]
    candidates += SDK.parent.glob(f"build/pythons/{release}/bin/python")
    candidates += [Path(path) for path in [shutil.which(f"python{release}")] if path]
    for candidate in candidates:
        done = subprocess.run([candidate, "-c", "import ssl, venv, ensurepip"], capture_output=True, check=False)
        if done.returncode == 0:
            return candidate
    return None


def requirements() -> list[str]:
    """Return the SDK's dependencies and the tests' packages."""
    return tomllib.loads((SDK / "pyproject.toml").read_text())["project"]["dependencies"] + TEST_PACKAGES


def environment(interpreter: Path, release: str) -> Path:
    """Return an interpreter of this version that has the tests' packages, and imports the SDK from source."""
    root = Path(sys.prefix) / "other-pythons"
    root.mkdir(exist_ok=True)
    needed = [*constraints(SDK_PINS), *requirements()]
    fingerprint = hashlib.sha256(repr([needed, SDK, SDK_PINS.read_text()]).encode()).hexdigest()[:12]
    target = root / f"{release}-{fingerprint}"
    with (root / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (target / "done").exists():
            shutil.rmtree(target, ignore_errors=True)
            _run(interpreter, "-m", "venv", "--without-pip", target)
            _run(sys.executable, "-m", "pip", "--python", target, "install", "--quiet", "--no-compile", *needed)
            (target / f"lib/python{release}/site-packages/sdk.pth").write_text(str(SDK))
            (target / "done").touch()
    return target / "bin" / "python"


def _run(*command: object) -> None:
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "RUNSTATE"))}
    done = subprocess.run([str(word) for word in command], env=environ, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"


if __name__ == "__main__":
    print(*(release for release in RELEASES if found(release) is None))
