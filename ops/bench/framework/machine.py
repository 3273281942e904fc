"""Record when, on which commit and on which machine a benchmark runs."""

import os
import platform
import statistics
import subprocess
import sys
import time
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from chaos.harness.scratch import scratch_directory
from ops.bench.framework.paths import ROOT

_SYNCS = 200
_MEASURED_SOURCES = ("statemachine", "cluster", "api", "sdk", "ops/bench")


class About(msgspec.Struct, frozen=True, rename="camel"):
    """The circumstances of a run.

    Attributes:
        sync_ms: The median time to append and sync 4 KiB.
        load_before: The load average when the run began.
        commit: Ends with `-dirty` if the measured sources had uncommitted changes. Empty if unknown.
    """

    date: str
    processor: str
    cores: int
    memory_gib: float = msgspec.field(name="memoryGiB")
    system: str
    python: str
    file_system: str
    sync_ms: float
    load_before: float
    commit: str = ""


def describe() -> About:
    """Describe a run that begins now."""
    with scratch_directory("sync") as directory:
        return About(
            date=datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
            processor=_processor(),
            cores=len(os.sched_getaffinity(0)),
            memory_gib=round(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30, 1),
            system=f"{platform.system()} {platform.release()}",
            python=" ".join(sys.version.split()),
            file_system=_file_system(directory),
            sync_ms=_sync_ms(directory),
            load_before=round(os.getloadavg()[0], 2),
            commit=_commit(),
        )


def _commit() -> str:
    def git(*arguments: str) -> str:
        return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True).stdout.strip()

    changes = git("status", "--porcelain", "--", *_MEASURED_SOURCES)
    return git("rev-parse", "--short", "HEAD") + ("-dirty" if changes else "")


def _processor() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def _file_system(directory: Path) -> str:
    mounts = [line.split()[1:3] for line in Path("/proc/mounts").read_text().splitlines()]
    kinds = {Path(mount): kind for mount, kind in mounts}
    return next((kinds[parent] for parent in directory.resolve().parents if parent in kinds), "unknown")


def _sync_ms(directory: Path) -> float:
    durations = []
    with (directory / "file").open("wb", buffering=0) as file:
        for _ in range(_SYNCS):
            began = time.perf_counter()
            file.write(bytes(4096))
            os.fdatasync(file.fileno())
            durations.append(time.perf_counter() - began)
    return round(1000 * statistics.median(durations), 3)
