"""Install each released client once, into its own directory next to the virtual environment.

The tests never import them. Each program runs in a separate process without site-packages, so it cannot import this
repository's packages or another release.
"""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

VERSIONS = ("0.1.1", "0.2.0", "0.3.0")
OURS = "ours"  # this repository's SDK, which must run the same programs

_PINS = Path(__file__).with_name("released.txt")
_INSTALL_SECONDS = 300


def python_path(version: str) -> str:
    """Return the PYTHONPATH for a release or for this repository's SDK."""
    if version != OURS:
        return str(installed(version))
    return os.pathsep.join([str(Path(__file__).parents[2] / "sdk"), sysconfig.get_path("purelib")])


def installed(version: str) -> Path:
    """Return the release's directory, installing it if needed. Several processes may call this concurrently.

    Raises RuntimeError with pip's output if the installation fails.
    """
    assert version in VERSIONS, version
    root = Path(sys.prefix) / "released-clients"
    root.mkdir(exist_ok=True)
    target = root / f"{version}-{_fingerprint()}"
    with (root / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not target.exists():
            _install(version, target)
    return target


def _fingerprint() -> str:
    """Hash the Python version and the pins, so that a change selects a new directory."""
    digest = hashlib.sha256(_PINS.read_bytes()).hexdigest()
    return f"{sys.version_info.major}.{sys.version_info.minor}-{digest[:12]}"


def _install(version: str, target: Path) -> None:
    half = target.with_name(target.name + ".half")
    shutil.rmtree(half, ignore_errors=True)
    command = [sys.executable, "-m", "pip", "--disable-pip-version-check", "--quiet", "install", "--target", str(half)]
    command += ["--only-binary=:all:", "--no-deps", "--requirement", str(_PINS), f"runstate-sdk=={version}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=_INSTALL_SECONDS, check=False)
    if done.returncode:
        raise RuntimeError(f"pip could not install runstate-sdk {version}:\n{done.stdout}{done.stderr}")
    os.rename(half, target)
