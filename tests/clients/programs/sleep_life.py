"""0.3.0: exercise durable sleeps: for a duration, until a time, repeated under one name, and in a stopped run."""

import json
import time
from datetime import UTC, datetime, timedelta

import runstate

seen = {}


def seconds(call, *arguments, **named) -> int:
    """Return the call's duration in whole seconds."""
    began = time.monotonic()
    call(*arguments, **named)
    return int(time.monotonic() - began)


seen["duration"] = seconds(runstate.sleep, "größe/1 %", "2s")
seen["again"] = seconds(runstate.sleep, "größe/1 %", "30s")
seen["until"] = seconds(runstate.sleep, "until", until=datetime.now(UTC) + timedelta(seconds=2.5))
seen["past"] = seconds(runstate.sleep, "past", until=datetime.now(UTC) - timedelta(days=1))
for name, arguments in (("both", {"duration": "1s", "until": datetime.now(UTC)}), ("neither", {})):
    try:
        runstate.sleep(name, **arguments)
    except runstate.ConfigError as error:
        seen[name] = type(error).__name__
runstate.stop()
try:
    runstate.sleep("late", "1s")
except runstate.StoppedError as error:
    seen["stopped"] = type(error).__name__
print(json.dumps(seen))
