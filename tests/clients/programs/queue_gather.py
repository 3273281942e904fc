"""0.3.0: gather jobs and print the results. `want` is JSON that gives the count, the filter and the timeout."""

import asyncio
import json
import sys

import runstate

name, jobs, want = sys.argv[1], json.loads(sys.argv[2]), json.loads(sys.argv[3])
queue = runstate.queue(name)
options = {key: want[key] for key in ("need", "timeout") if key in want}


def accepts(result: dict, job: dict) -> bool:
    return result["number"] == job["number"] and result["number"] in want["accept"]


async def accepts_later(result: dict, job: dict) -> bool:
    await asyncio.sleep(0.01)
    return accepts(result, job)


if "accept" in want:
    options["accept"] = accepts if want.get("plain") else accepts_later
try:
    if want.get("plain"):
        found = queue.gather(jobs, **options)
    else:
        found = asyncio.run(queue.agather(jobs, **options))
    print(json.dumps({"gathered": [result["number"] for result in found]}))
except runstate.TaskFailedError as error:
    print(json.dumps({"failed": str(error), "reason": error.reason}))
except runstate.RunstateError as error:
    print(json.dumps({"error": type(error).__name__}))
