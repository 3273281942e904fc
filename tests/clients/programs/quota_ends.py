"""0.3.0: print the errors for a limit that is missing, has other settings, times out or loses its run."""

import json
import threading

import runstate

seen = {}


def ends(what: str, action: object) -> None:
    try:
        action()
        seen[what] = "fine"
    except runstate.RunstateError as error:
        name = type(error).__name__
        seen[what] = error.code if name == "RunstateError" else name


@runstate.limit("ends", max=2, per="day")
def call() -> None:
    pass


@runstate.limit("ends", max=3, per="day")
def differing() -> None:
    pass


ends("unknown", lambda: runstate.take("never declared"))
ends("first", call)
ends("differing", differing)
ends("too many", lambda: runstate.take("ends", units=3))
ends("second", lambda: runstate.take("ends"))
ends("timeout", lambda: runstate.take("ends", timeout=0.5))
print(json.dumps({"waits": True}))
stopper = threading.Timer(0.5, runstate.stop)
stopper.start()
ends("stopped", lambda: runstate.take("ends"))
stopper.join()
print(json.dumps(seen))
