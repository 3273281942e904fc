"""0.3.0: make N calls under a shared limit, then take the same units directly. Any error is fatal."""

import json
import sys

import runstate

count, limit, per, units = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3], int(sys.argv[4])


@runstate.limit("größe/1 %", max=limit, per=per, units=units)
def call(number: int) -> int:
    return number


made = [call(number) for number in range(count)]
runstate.take("größe/1 %", units=units)
print(json.dumps({"made": made}))
