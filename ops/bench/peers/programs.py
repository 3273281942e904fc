"""Locate and run the executables of the other systems. `ops/bench/peers/install` installs them on Debian."""

import re
import shutil
import subprocess
from pathlib import Path


class MissingProgram(RuntimeError):
    """A system's executable is not installed."""


def program(name: str) -> str:
    """Return the executable's path. Raises MissingProgram."""
    if found := shutil.which(name):
        return found
    # Debian installs each PostgreSQL release in its own directory, outside PATH.
    packaged = sorted(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"), key=lambda path: float(path.parts[-3]))
    if not packaged:
        raise MissingProgram(f"`{name}` is not installed. On Debian and Ubuntu, run ops/bench/peers/install.")
    return str(packaged[-1])


def program_version(name: str) -> str:
    """Return the version that the executable reports. Raises MissingProgram."""
    output = subprocess.run([program(name), "--version"], capture_output=True, text=True, check=True).stdout
    return str(re.findall(r"\d+(?:\.\d+)+", output)[0])
