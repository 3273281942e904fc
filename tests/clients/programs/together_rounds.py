"""0.3.0: call `together` repeatedly until the run is stopped, and print the arrival and release times."""

import itertools
import json
import sys
import time

import runstate

name, count = sys.argv[1], int(sys.argv[2])
runstate.run_id()
try:
    for number in itertools.count():
        print(json.dumps({"comes": number, "at": time.monotonic_ns()}))
        runstate.together(f"{name}/{number}", count)
        print(json.dumps({"goes": number, "at": time.monotonic_ns()}))
except runstate.StoppedError:
    print(json.dumps({"stopped": True}))
