"""A closed-loop load generator: each connection keeps one operation in flight for a time window.

A row is the median of its windows. CPU is the processes' usage during the window, in cores.
"""

import asyncio
import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import psutil

from ops.bench.works import Operation

WINDOWS = 3
WARM_SECONDS = 0.3


@dataclass(frozen=True)
class Window:
    per_second: float
    p50_ms: float
    p99_ms: float
    nodes_cpu: float
    client_cpu: float


@dataclass(frozen=True)
class Row:
    """The result of one workload at one concurrency. `where` is "leader" or "all nodes"."""

    work: str
    where: str
    in_flight: int
    per_second: float
    p50_ms: float
    p99_ms: float
    nodes_cpu: float
    client_cpu: float
    windows: Sequence[Window]


async def measure(
    work: str,
    where: str,
    operations: Sequence[Operation],
    node_pids: Sequence[int],
    window_seconds: float,
    windows: int = WINDOWS,
) -> Row:
    """Run the operations concurrently for the given number of windows. Their exceptions propagate."""
    finished: list[tuple[float, float]] = []  # (end time, latency)
    stop = False

    async def loop(operation: Operation) -> None:
        clock = time.perf_counter
        while not stop:
            began = clock()
            await operation()
            ended = clock()
            finished.append((ended, ended - began))

    found = []
    async with asyncio.TaskGroup() as group:
        for operation in operations:
            group.create_task(loop(operation))
        await asyncio.sleep(WARM_SECONDS)
        for _ in range(windows):
            finished.clear()
            nodes_before, client_before, began = _cpu_seconds(node_pids), time.process_time(), time.perf_counter()
            await asyncio.sleep(window_seconds)
            elapsed = time.perf_counter() - began
            took = sorted(seconds for _, seconds in finished)
            nodes_cpu = (_cpu_seconds(node_pids) - nodes_before) / elapsed
            client_cpu = (time.process_time() - client_before) / elapsed
            if not took:
                raise RuntimeError(f"{work}: no operation ended within {window_seconds:g} s")
            found.append(
                Window(
                    len(took) / elapsed,
                    1000 * took[len(took) // 2],
                    1000 * took[min(len(took) - 1, int(0.99 * len(took)))],
                    nodes_cpu,
                    client_cpu,
                )
            )
        stop = True
    return Row(work, where, len(operations), *_medians(found), found)


async def paced(operations: Sequence[Operation], each_second: float, seconds: float) -> list[float]:
    """Run the operations at a fixed total rate, and return the sorted latencies in milliseconds.

    Latency counts from the scheduled start, to avoid coordinated omission.
    """
    took: list[float] = []
    pause = len(operations) / each_second
    first = time.perf_counter() + WARM_SECONDS

    async def loop(place: int, operation: Operation) -> None:
        due = first + pause * place / len(operations)
        while due < first + seconds:
            await asyncio.sleep(max(due - time.perf_counter(), 0.0))
            await operation()
            took.append(1000 * (time.perf_counter() - due))
            due += pause

    async with asyncio.TaskGroup() as group:
        for place, operation in enumerate(operations):
            group.create_task(loop(place, operation))
    return sorted(took)


def _medians(windows: Sequence[Window]) -> tuple[float, float, float, float, float]:
    def median(of: Callable[[Window], float]) -> float:
        return statistics.median(of(window) for window in windows)

    return (
        median(lambda window: window.per_second),
        median(lambda window: window.p50_ms),
        median(lambda window: window.p99_ms),
        median(lambda window: window.nodes_cpu),
        median(lambda window: window.client_cpu),
    )


def _cpu_seconds(pids: Sequence[int]) -> float:
    total = 0.0
    for pid in pids:
        times = psutil.Process(pid).cpu_times()
        total += times.user + times.system
    return total
