"""The control: a fixed workload that shows whether the machine kept its speed during a run.

It computes and syncs in about the proportion that a node does, but runs none of the measured code.
"""

import os
import statistics
import time
from collections.abc import Sequence

from chaos.harness.scratch import scratch_directory

# An idle virtual machine on a shared host can alternate between two speeds that differ by a factor of 1.7.
MAX_DRIFT = 2.0

_BATCHES = 5
_STEPS = 15
_WINDOW = 5


def measure_control() -> float:
    """Return the milliseconds that one step of the control takes now."""
    durations = []
    with scratch_directory("control") as directory, (directory / "file").open("wb", buffering=0) as file:
        for _ in range(_BATCHES):
            began = time.perf_counter()
            for _ in range(_STEPS):
                sum(len(str(number)) for number in range(20_000))
                file.write(bytes(4096))
                os.fdatasync(file.fileno())
            durations.append(time.perf_counter() - began)
    return 1000 * statistics.median(durations) / _STEPS


def drift(samples: Sequence[float]) -> float:
    """Return the slowest level of the control divided by the fastest.

    A level is the median of five consecutive samples, or of fewer in a short run. A brief disturbance does not count,
    because it affects few rounds, and figures are medians over the rounds.
    """
    window = max(1, min(_WINDOW, len(samples) // 2))
    levels = [statistics.median(samples[start : start + window]) for start in range(len(samples) - window + 1)]
    return max(levels) / min(levels)
