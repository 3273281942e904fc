"""Memory pressure follows usage and limits, and falls again when memory is freed."""

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from runstate_cluster.memory.allocator import Reusable
from runstate_cluster.memory.gauge import MIB, REFRESH_S, MemoryGauge, high_mark, pressure_of
from runstate_cluster.memory.limits import PAGE_BYTES
from runstate_cluster.runtime.interfaces import Pressure

OK, LOW, FULL, CRITICAL = Pressure


@pytest.mark.parametrize(("limit_mib", "mark_mib"), [(128, 85), (512, 396), (4096, 3622), (65536, 58918)])
def test_the_high_mark_leaves_headroom(limit_mib: int, mark_mib: int) -> None:
    assert high_mark(limit_mib * MIB) // MIB == mark_mib


@pytest.mark.parametrize(
    ("held", "reusable", "before", "expected"),
    [
        (2800, 0, OK, OK),
        (2900, 0, OK, LOW),
        (3600, 0, LOW, LOW),
        (3630, 0, LOW, FULL),
        (3600, 0, FULL, FULL),  # no flapping at the mark
        (3550, 0, FULL, LOW),
        (3700, 3000, FULL, OK),
        (3870, 3000, OK, FULL),  # the process grew although it had freed memory
        (3950, 0, FULL, CRITICAL),
    ],
)
def test_pressure_under_a_limit_of_4_gib(held: int, reusable: int, before: Pressure, expected: Pressure) -> None:
    assert pressure_of(held * MIB, reusable * MIB, 4096 * MIB, before) is expected


def test_the_tightest_limit_counts_and_can_change(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    pages, now = 350 * MIB // PAGE_BYTES, [0.0]
    (tmp_path / "self").mkdir()
    (tmp_path / "self/statm").write_text(f"{pages} {pages} 0 0 0 {pages} 0")
    nothing_freed = SimpleNamespace(release=lambda: None, reusable=lambda usage: Reusable())
    gauge = MemoryGauge(512 * MIB, proc=tmp_path, allocator=nothing_freed, clock=lambda: now[0])
    assert "memory is low: this node uses 350 of 512 MiB (memory_limit_mib)" in caplog.text
    (tmp_path / "meminfo").write_text("MemTotal: 16777216 kB\nMemAvailable: 10240 kB")
    now[0] += REFRESH_S
    reading = gauge.read()
    assert reading is not None
    assert (reading.source, reading.limit_bytes, reading.pressure) == ("physical memory", 360 * MIB, CRITICAL)


def test_a_system_without_proc_has_no_reading(tmp_path: Path) -> None:
    assert MemoryGauge(512 * MIB, proc=tmp_path).read() is None


FRAGMENT = """
import resource, sys
from runstate_cluster.memory.gauge import MemoryGauge
size, kind = int(sys.argv[1]), sys.argv[2]
if kind == "rlimit":
    resource.setrlimit(resource.RLIMIT_DATA, (128 << 20, 128 << 20))
now, kept = 0, []
gauge = MemoryGauge(128 << 20 if kind == "resident" else 0, clock=lambda: now)
def pressure():
    global now
    now += 1
    return gauge.read().pressure.name
for _ in range(2):
    batches = []
    while pressure() != "FULL":
        batches.append([b"x" * size for _ in range(1_000_000 // (size + 40))])
    kept += [batch[0] for batch in batches]  # survivors pin the heap and the arenas
    del batches
    print(pressure())
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize("kind", ["rlimit", "resident"])
@pytest.mark.parametrize("size", [60, 60_000])
@pytest.mark.slow
def test_freeing_memory_ends_pressure_despite_fragmentation(size: int, kind: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", FRAGMENT, str(size), kind], capture_output=True, text=True, check=False
    )
    assert done.stdout.split() == ["OK"] * 2, done.stderr
