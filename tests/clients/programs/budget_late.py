"""0.3.0: make a budgeted call that returns only after another client has ended its reservation."""

import json
import sys
import time
from pathlib import Path

import runstate

name, may_end = sys.argv[1], Path(sys.argv[2])


@runstate.budget(name, reserve="0.20", cost=lambda result: result, limit="1.00")
def call() -> str:
    print(json.dumps({"runs": True}))
    while not may_end.exists():
        time.sleep(0.02)
    return "0.30"


print(json.dumps({"result": call()}))
