"""0.3.0: print the errors for slots that are missing, have other settings, time out or lose their run."""

import json
import threading

import runstate

seen = {}


def ends(what: str, **options: object) -> None:
    try:
        with runstate.slots("ends", **options):
            seen[what] = "fine"
    except runstate.RunstateError as error:
        name = type(error).__name__
        seen[what] = error.code if name == "RunstateError" else name


ends("unknown")
ends("first", max=2)
ends("differing", max=3)
ends("too many", units=3)
with runstate.slots("ends"):
    ends("second")
    ends("timeout", units=2, timeout=0.5)
    ends("after it", units=1)
    print(json.dumps({"waits": True}))
    stopper = threading.Timer(0.5, runstate.stop)
    stopper.start()
    ends("stopped", units=2)
    stopper.join()
print(json.dumps(seen))
