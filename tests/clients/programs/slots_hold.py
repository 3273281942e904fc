"""0.3.0: hold a pool unit with the shortest lease, until SIGTERM or until the lease is lost."""

import json
import signal
import sys
import time

import runstate

pool, slots = sys.argv[1], int(sys.argv[2])
asked_to_end = []
signal.signal(signal.SIGTERM, lambda *_: asked_to_end.append(True))
runstate.run_id()
asked = time.monotonic_ns()
print(json.dumps({"asks": True}))
try:
    with runstate.slots(pool, max=slots, lease="5s") as context:
        print(json.dumps({"hold": 0, "units": 1, "asked": asked, "took": time.monotonic_ns()}))
        while not asked_to_end and not context.signal.is_set():
            time.sleep(0.01)
        print(json.dumps({"hold": 0, "gave": time.monotonic_ns()}))
except runstate.LeaseLostError as error:
    print(json.dumps({"lost": error.code}))
