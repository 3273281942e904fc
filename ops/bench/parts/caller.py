"""Time calls of decorated functions that do nothing. `calls` runs this file.

For each input line `CASE COUNT`, it makes that many calls and prints their median latency in milliseconds.
"""

import statistics
import sys
import time
from collections.abc import Callable, Iterator
from itertools import count, cycle

import runstate

_KNOWN_RESULTS = 20


def identity(number: int) -> int:
    return number


def main() -> None:
    limit = runstate.limit("bench", max=1_000_000, per="minute")
    slots = runstate.slots("bench", max=1_000)
    budget = runstate.budget("bench", reserve=0.02, cost=lambda _: 0.01, limit=1_000_000)
    once, new = runstate.once(identity), count(_KNOWN_RESULTS)
    cases: dict[str, tuple[Callable[[int], int], Iterator[int]]] = {
        "once": (once, new),
        "known": (once, cycle([once(number) for number in range(_KNOWN_RESULTS)])),
        "limit": (limit(identity), new),
        "slots": (slots(identity), new),
        "budget": (budget(identity), new),
        "stack": (runstate.once(limit(slots(budget(identity)))), new),
    }
    for line in sys.stdin:
        case, calls = line.split()
        function, arguments = cases[case]
        latencies = []
        for _ in range(int(calls)):
            argument, began = next(arguments), time.perf_counter()
            result = function(argument)
            latencies.append(time.perf_counter() - began)
            assert result == argument
        print(1000 * statistics.median(latencies), flush=True)


if __name__ == "__main__":
    main()
