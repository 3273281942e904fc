"""Locate the executables of the other systems. `ops/bench/peers/install` installs them on Debian."""

import shutil
from pathlib import Path

# The executable that each system needs, by its name in `--peers`.
PEERS = {"etcd": "etcd", "postgres": "initdb", "redis": "redis-server"}


class MissingProgram(RuntimeError):
    """A system's executable is not installed."""


def program(name: str) -> str:
    """Return the executable's path. Raises MissingProgram."""
    found = shutil.which(name)
    if found is not None:
        return str(Path(found).resolve()) if name == "initdb" else found
    # Debian installs each PostgreSQL release in its own directory, outside PATH.
    packaged = sorted(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"), key=lambda path: float(path.parts[-3]))
    if not packaged:
        raise MissingProgram(f"there is no `{name}` on this machine")
    return str(packaged[-1])


def missing(peer: str) -> str:
    """Return why the system cannot be measured here, or an empty string."""
    try:
        program(PEERS[peer])
    except MissingProgram as why:
        return str(why)
    return ""
