"""The logs of each released level, with the digests that its baseline computed. `record.py` writes the files.

`released/LEVEL/SOURCE.xz` is a compressed MessagePack map from a log's name to a `Log`. A generated source stores only
the digests, and this build writes its entries again, because most of them are too large to store.
"""

from __future__ import annotations

import lzma
from pathlib import Path

from msgspec import msgpack

from tests.statemachine.compatibility.gate_logs import SCENARIOS, gate_logs
from tests.statemachine.compatibility.large_logs import large_logs
from tests.statemachine.compatibility.logs import Log
from tests.statemachine.compatibility.service_logs import service_logs

FOLDER = Path(__file__).with_name("released")
GENERATED = {"gates": gate_logs, "large": large_logs, "service": service_logs}


def sources_of(level: int) -> list[str]:
    """Return the names of a level's groups of logs, cheapest first."""
    sources = ["gates"] if level in SCENARIOS else []
    sources += ["scripts", "random"]
    if level >= 2:  # the first baseline has another source layout, and lacks bulk operations and purges
        sources += ["unit_tests", "large"]
    if level == 3:
        sources.append("service")
    return sources


def path_of(level: int, source: str) -> Path:
    return FOLDER / str(level) / f"{source}.xz"


def load(level: int, source: str) -> dict[str, Log]:
    return msgpack.decode(lzma.decompress(path_of(level, source).read_bytes()), type=dict[str, Log])


def save(level: int, source: str, logs: dict[str, Log]) -> None:
    path = path_of(level, source)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(lzma.compress(msgpack.encode(logs), preset=9))
