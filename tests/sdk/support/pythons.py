"""Find the installed Python versions that the SDK supports, and build an environment for each."""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

RELEASES = ("3.10", "3.11", "3.12", "3.13", "3.14")
SDK = Path(__file__).resolve().parents[3] / "sdk"


def found(release: str) -> Path | None:
    """Find this version's interpreter on PATH or in pyenv. Return None if there is no working one."""
    if release == f"{sys.version_info.major}.{sys.version_info.minor}":
        return Path(sys.executable)
    versions = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv") / "versions"
    candidates = [*sorted(versions.glob(f"{release}.*/bin/python"), reverse=True)]
    candidates += [Path(path) for path in [shutil.which(f"python{release}")] if path]
    for candidate in candidates:
        done = subprocess.run([candidate, "-c", "import ssl, venv, ensurepip"], capture_output=True, check=False)
        if done.returncode == 0:
            return candidate
    return None


def environment(interpreter: Path, release: str) -> Path:
    """Return an interpreter of this version with the SDK's dependencies. The SDK is imported from source."""
    root = Path(sys.prefix) / "other-pythons"
    root.mkdir(exist_ok=True)
    needed = tomllib.loads((SDK / "pyproject.toml").read_text())["project"]["dependencies"]
    fingerprint = hashlib.sha256(repr(needed).encode()).hexdigest()[:12]
    target = root / f"{release}-{fingerprint}"
    with (root / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (target / "done").exists():
            shutil.rmtree(target, ignore_errors=True)
            _run(interpreter, "-m", "venv", "--without-pip", target)
            _run(sys.executable, "-m", "pip", "--python", target, "install", "--quiet", "--no-compile", *needed)
            (target / "done").touch()
    return target / "bin" / "python"


def _run(*command: object) -> None:
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "RUNSTATE"))}
    done = subprocess.run([str(word) for word in command], env=environ, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
