"""0.3.0: wait for capacity under the plan's agent limit, then work until the plan's operations are used up."""

import json

import runstate


@runstate.once
def work(number: int) -> int:
    return number


print(json.dumps({"asks": True}), flush=True)
print(json.dumps({"first": work(0)}), flush=True)
done = 0
try:
    while True:
        done = work(done + 1)
except runstate.RunstateError as error:
    print(json.dumps({"exhausted": [type(error).__name__, error.code], "still told": work(0)}))
