"""Measure the CPU time of the longest entries and reads of a large service: `python -m tests.statemachine.bounds`."""

import argparse
import gc
import time
from collections import Counter, defaultdict
from contextlib import suppress
from functools import partial

from runstate_cluster.raft.proposal_queue import MAX_ENTRY_OPERATIONS
from runstate_cluster.runtime.gc_tuning import THRESHOLDS
from runstate_statemachine.core.declarations import OPERATIONS
from runstate_statemachine.schema.errors import ApiError
from tests.statemachine.bounds.calls import calls, read
from tests.statemachine.bounds.service import Service

BATCH = MAX_ENTRY_OPERATIONS


def timed(longest_ms, label, action):
    gc.collect(0)  # as a node does between entries
    begun = time.thread_time()
    result = action()
    longest_ms[label] = max(longest_ms[label], 1000 * (time.thread_time() - begun))
    return result


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--size", type=int, default=100_000, help="runs, budget keys, partitions and postponed jobs")
    parser.add_argument("--others", type=int, default=10_000, help=f"of every other primitive; at least {BATCH}")
    options = parser.parse_args()
    gc.set_threshold(*THRESHOLDS)
    service = Service(options.size, options.others)
    batch = [calls(service, n) for n in range(BATCH)]
    longest_ms = defaultdict(Counter)

    def measure_calls(when, note=""):
        for label, (name, fields) in batch[0].items():
            if action := read(service, name, fields):
                with suppress(ApiError):
                    timed(longest_ms[f"Reads {when}"], label + note, action)
            if name in OPERATIONS:
                operations = [service.operation(name, **each[label][1]) for each in batch]
                for count in (1, BATCH):
                    service.observe = partial(timed, longest_ms[f"Entries of {count} {when}"], label + note)
                    service.try_out(operations[:count])

    measure_calls("while nothing is due")
    for incident in service.incidents():
        service.observe = time_sweep = partial(timed, longest_ms["Entries of due items alone"], incident)
        service.apply()
        measure_calls("while much is due", f": {incident}")
        service.observe = time_sweep
        service.drain()
    for title, found in longest_ms.items():
        print(title, *(f"{ms:7.0f} ms  {label}" for label, ms in found.most_common(8)), sep="\n")


if __name__ == "__main__":
    main()
