"""Keep Python's cyclic garbage collector from stalling the node.

A full collection visits every object. With a few million records it blocks the event loop for seconds, long enough to
lose leadership. The node's long-lived state has no cycles, so automatic full collections are disabled. The young
generations, which hold the garbage of requests, are still collected.
"""

import gc

# Young collections are cheap and rare. The third threshold is so high that a full collection never runs.
THRESHOLDS = (20_000, 20, 1 << 30)


def tune_gc() -> None:
    """Collect once, freeze the surviving objects and disable full collections. Affects the whole process."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*THRESHOLDS)
