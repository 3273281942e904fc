"""0.3.0: make budgeted calls until the budget is exhausted or SIGTERM arrives. Any other error is fatal.

Prints each reservation's amount in minor units, its start and end, and the amount spent.
"""

import itertools
import json
import signal
import sys
import time

import runstate

name, reserve_minor, cost_minor = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
asked_to_end = []
signal.signal(signal.SIGTERM, lambda *_: asked_to_end.append(True))


def major(minor: int) -> str:
    return f"{minor // 100}.{minor % 100:02d}"


@runstate.budget(name, reserve=major(reserve_minor), cost=major)
def call(hold: int, asked: int) -> int:
    print(json.dumps({"hold": hold, "units": reserve_minor, "asked": asked, "took": time.monotonic_ns()}))
    time.sleep(0.02)
    print(json.dumps({"hold": hold, "spent": cost_minor, "gave": time.monotonic_ns()}))
    return cost_minor


try:
    for number in itertools.count():
        if asked_to_end:
            break
        call(number, time.monotonic_ns())
except runstate.BudgetExceededError as error:
    print(json.dumps({"exceeded": error.code}))
print(json.dumps({"done": True}))
