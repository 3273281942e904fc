"""Version pins for the tests that install packages. `make pins` writes the files."""

import os
from pathlib import Path

from tests.source_files import ROOT

DEV_PINS = ROOT / "ops/pinned-dev.txt"
SDK_PINS = ROOT / "ops/pinned-sdk-tests.txt"


def constraints(pins: Path = DEV_PINS) -> list[str]:
    """Return the pip options that apply the pins, or none with the Makefile's `UNPINNED=1`."""
    if os.environ.get("UNPINNED") == "1":
        return []
    return [f"--constraint={pins}", f"--build-constraint={pins}"]
