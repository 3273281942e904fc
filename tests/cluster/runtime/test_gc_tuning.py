"""After tuning, the garbage collector runs only on the young generations."""

import subprocess
import sys


def test_only_young_generations_are_collected() -> None:
    program = """
import gc
from runstate_cluster.runtime.gc_tuning import tune_gc
kept = [[number] for number in range(100_000)]
tune_gc()
assert gc.get_freeze_count() > 100_000
before = [generation["collections"] for generation in gc.get_stats()]
for _ in range(2_000_000):
    cycle = []
    cycle.append(cycle)
young, middle, full = (after["collections"] - n for after, n in zip(gc.get_stats(), before))
assert young > 50 and middle > 2 and full == 0, (young, middle, full)
assert len(gc.get_objects()) < 100_000
"""
    subprocess.run([sys.executable, "-c", program], check=True)
