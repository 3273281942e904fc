"""0.3.0: make calls under a shared limit until SIGTERM. Any error is fatal.

Prints the wall times, in nanoseconds, before and after each grant. Without `max`, it looks up the limit.
"""

import json
import signal
import sys
import time

import runstate

name, units, sizes = sys.argv[1], int(sys.argv[2]), {"max": int(sys.argv[3]), "per": "1s"} if sys.argv[3:] else {}
asked_to_end = []
signal.signal(signal.SIGTERM, lambda *_: asked_to_end.append(True))


@runstate.limit(name, units=units, **sizes)
def call(asked: int) -> None:
    print(json.dumps({"called": units, "asked": asked, "took": time.time_ns()}))


while not asked_to_end:
    call(time.time_ns())
print(json.dumps({"done": True}))
