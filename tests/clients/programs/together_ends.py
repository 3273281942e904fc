"""0.3.0: print the outcome of `together` if no other worker arrives, if it has completed, or if the counts differ."""

import json

import runstate

seen = {}
runstate.together("alone", 1)
runstate.together("alone", 1)
try:
    runstate.together("never", 2, timeout="1s")
except runstate.TimeoutError as error:
    seen["timeout"] = type(error).__name__
try:
    runstate.together("never", 3, timeout="1s")
except runstate.RunstateError as error:
    seen["differs"] = error.code
for late in ("b", "c"):
    runstate.Runstate(worker=late).together("never", 2, timeout="10s")
seen["latecomer"] = "went on"
print(json.dumps(seen))
