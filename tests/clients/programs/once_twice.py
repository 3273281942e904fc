"""0.3.0: call the `once` key `work:piece` twice, with the given lease. With "wait", the work waits for its signal."""

import json
import os
import sys

import runstate

mode, lease = sys.argv[1], sys.argv[2]


@runstate.once(key=str, lease=lease)
def work(name: str) -> int:
    print(json.dumps({"began": True}))
    if mode == "wait":
        runstate.context().signal.wait()
    return os.getpid()


for call in ("first", "second"):
    try:
        print(json.dumps({call: {"result": work("piece")}}))
    except runstate.RunstateError as error:
        print(json.dumps({call: {"error": [type(error).__name__, str(error)]}}))
