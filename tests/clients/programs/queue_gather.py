"""0.3.0: call `gather` for each pair of jobs and options, and print the sorted job numbers or the error of each call.

The option `accept` lists the job numbers to accept.
"""

import asyncio
import json
import sys

import runstate

name, kind, calls = sys.argv[1], sys.argv[2], json.loads(sys.argv[3])
queue = runstate.queue(name)


def gather(jobs: list[dict], accept: list[int] | None = None, **options: object) -> object:
    def accepts(result: dict, job: dict) -> bool:
        return result["number"] == job["number"] and result["number"] in accept

    async def accepts_later(result: dict, job: dict) -> bool:
        return accepts(result, job)

    if accept is not None:
        options["accept"] = accepts if kind == "plain" else accepts_later
    try:
        found = queue.gather(jobs, **options) if kind == "plain" else asyncio.run(queue.agather(jobs, **options))
    except runstate.TaskFailedError as error:
        return error.reason
    except runstate.RunstateError as error:
        return type(error).__name__
    return sorted(result["number"] for result in found)


print(json.dumps({"outcomes": [gather(jobs, **options) for jobs, options in calls]}))
