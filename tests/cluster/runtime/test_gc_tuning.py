"""After tuning, the garbage collector runs only on the youngest generation, by count and by time."""

import subprocess
import sys

PROGRAM = """
import asyncio, gc, weakref
from runstate_cluster.runtime import gc_tuning

class Cycle:
    def __init__(self):
        self.itself = self

async def main():
    gc_tuning.INTERVAL_SECONDS = 0.001
    gc_tuning.tune_gc()
    before = [generation["collections"] for generation in gc.get_stats()]
    kept = [[] for _ in range(500_000)]
    young, middle, full = (after["collections"] - n for after, n in zip(gc.get_stats(), before))
    assert young > 20 and middle == full == 0, (young, middle, full)
    for _ in range(3):
        freed = asyncio.Event()
        weakref.finalize(Cycle(), freed.set)
        await asyncio.wait_for(freed.wait(), 10)

asyncio.run(main())
"""


def test_only_young_objects_are_collected_even_if_the_heap_does_not_grow() -> None:
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)
