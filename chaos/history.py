"""Worker histories: one JSON line per observation, written before the worker acts on it.

Timestamps come from the machine's monotonic clock, so they are comparable across processes. A killed worker may leave a
partial last line, which is ignored.
"""

import os
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec


class Observation(msgspec.Struct, frozen=True, array_like=True):
    """One observation by a worker.

    Attributes:
        at_ns: The monotonic time of the observation.
        worker: The name of the observing process.
        kind: The type, as `workload.event`.
        told: The details, which depend on `kind`.
        wall_ahead_ns: The machine's wall clock minus its monotonic clock.
    """

    at_ns: int
    worker: str
    kind: str
    told: dict[str, Any]
    wall_ahead_ns: int = 0

    def __getitem__(self, name: str) -> Any:
        return self.told[name]


_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(Observation).decode


class HistoryWriter:
    """Appends one worker's observations to its history file."""

    def __init__(self, path: Path, worker: str) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        self._worker = worker

    def record(self, kind: str, /, **told: Any) -> None:
        now_ns = time.monotonic_ns()
        fact = Observation(now_ns, self._worker, kind, told, time.time_ns() - now_ns)
        os.write(self._file, _encode(fact) + b"\n")


def clock_step_ns(earlier: Observation, later: Observation) -> int:
    """Return how far the machine's wall clock stepped forward between two observations.

    This happens when a paused virtual machine resumes. All nodes see the step, so the cluster's wall time follows it.
    """
    return max(0, later.wall_ahead_ns - earlier.wall_ahead_ns)


class History:
    """All observations of a chaos run, oldest first."""

    def __init__(self, facts: Iterable[Observation]) -> None:
        self.facts = sorted(facts, key=lambda fact: fact.at_ns)
        self._by_kind: dict[str, list[Observation]] = {}
        for fact in self.facts:
            self._by_kind.setdefault(fact.kind, []).append(fact)

    def of(self, kind: str) -> list[Observation]:
        return self._by_kind.get(kind, [])


def read_history(path: Path) -> Iterator[Observation]:
    """Yield the observations in a history file, ignoring a partial last line."""
    for line in path.read_bytes().split(b"\n")[:-1]:
        yield _decode(line)
