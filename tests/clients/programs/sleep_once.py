"""0.3.0: do one durable sleep in the run named in the environment, and print its start and end in Unix seconds."""

import json
import sys
import time

import runstate

name, duration = sys.argv[1], sys.argv[2]
runstate.run_id()
print(json.dumps({"sleeps": time.time()}))
try:
    runstate.sleep(name, duration)
    print(json.dumps({"woke": time.time()}))
except runstate.StoppedError:
    print(json.dumps({"stopped": time.time()}))
