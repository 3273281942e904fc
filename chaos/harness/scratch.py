"""Temporary directories on the repository's disk."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from chaos.harness.builds import ROOT


@contextmanager
def scratch_directory(name: str) -> Iterator[Path]:
    """Create a temporary directory below `build/`. The system's own may be in memory, where fsync is free."""
    build = ROOT / "build"
    build.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=f"{name}-", dir=build) as directory:
        yield Path(directory)
