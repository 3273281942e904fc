"""Keep Python's cyclic garbage collector from stalling the node.

A full collection visits every object. With a few million records it blocks the event loop for seconds, long enough to
lose leadership. So the node collects only the youngest generation, and each object is visited at most once. An object
that survives is freed only by its reference count: code that runs in a node must not leave reference cycles behind.

Python starts a collection when allocations exceed frees by a threshold. That bounds the pauses while the heap grows, as
when a snapshot loads. It does not while thousands of long polls replace each other, so a timer also starts collections.
"""

import asyncio
import gc
import sysconfig

INTERVAL_SECONDS = 0.1
# The older generations are never due. The incremental collector of early 3.14 releases scans them at its slowest rate.
THRESHOLDS = (20_000, 1 << 30, 1 << 30)


def tune_gc() -> None:
    """Collect only young objects from now on. Affects the whole process, and needs a running event loop."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*THRESHOLDS)
    if not sysconfig.get_config_var("Py_GIL_DISABLED"):  # free-threaded Python has only full collections
        _collect_young()


def _collect_young() -> None:
    gc.collect(0)
    asyncio.get_running_loop().call_later(INTERVAL_SECONDS, _collect_young)
