"""0.3.0: acquire and release a pool unit until SIGTERM. Any error is fatal."""

import itertools
import json
import signal
import sys
import time

import runstate

pool, slots = sys.argv[1], int(sys.argv[2])
asked_to_end = []
signal.signal(signal.SIGTERM, lambda *_: asked_to_end.append(True))

for hold in itertools.count():
    if asked_to_end:
        break
    asked = time.monotonic_ns()
    with runstate.slots(pool, max=slots, lease="5s"):
        print(json.dumps({"hold": hold, "units": 1, "asked": asked, "took": time.monotonic_ns()}))
        time.sleep(0.05)
        print(json.dumps({"hold": hold, "gave": time.monotonic_ns()}))
print(json.dumps({"done": True}))
