"""Locate the executables of the other systems. `ops/bench/peers/install` installs them on Debian."""

import shutil
from pathlib import Path

# Name of a system, as it is asked for: the program that it needs.
PEERS = {"etcd": "etcd", "postgres": "initdb", "redis": "redis-server"}


class MissingProgram(RuntimeError):
    """A system cannot be measured here."""


def program(name: str) -> str:
    """Its path. Raises MissingProgram."""
    found = shutil.which(name)
    if found is not None:
        return str(Path(found).resolve()) if name == "initdb" else found
    # Debian keeps each release of PostgreSQL in a place of its own, off the path.
    packaged = sorted(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"), key=lambda path: float(path.parts[-3]))
    if not packaged:
        raise MissingProgram(f"there is no `{name}` on this machine")
    return str(packaged[-1])


def missing(peer: str) -> str:
    """What is wrong with measuring it here; empty if nothing is."""
    try:
        program(PEERS[peer])
    except MissingProgram as why:
        return str(why)
    return ""
