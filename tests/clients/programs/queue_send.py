"""0.3.0: send jobs with one of the client's methods, and print their outcomes in order."""

import asyncio
import json
import sys
from collections.abc import Callable

import runstate

name, way, jobs, options = sys.argv[1], sys.argv[2], json.loads(sys.argv[3]), json.loads(sys.argv[4])
if options.pop("keyed", False):
    options["key"] = lambda job: str(job["number"])
queue = runstate.queue(name, **options)


def told(outcome: Callable[[], object]) -> dict:
    try:
        return {"result": outcome()}
    except runstate.TaskFailedError as error:
        return {"failed": str(error), "reason": error.reason, "job": error.job_id}
    except runstate.RunstateError as error:
        return {"error": type(error).__name__}


async def called() -> list[object]:
    return await asyncio.gather(*(queue(job) for job in jobs), return_exceptions=True)


def fallen(outcome: object) -> object:
    if isinstance(outcome, BaseException):
        raise outcome
    return outcome


if way == "send":
    sent = [queue.send(job) for job in jobs]
    print(json.dumps({"sent": [job.id for job in sent]}))
    outcomes = [told(job.result) for job in sent]
elif way == "call":
    outcomes = [told(lambda job=job: queue(job)) for job in jobs]
else:
    outcomes = [told(lambda outcome=outcome: fallen(outcome)) for outcome in asyncio.run(called())]
print(json.dumps({"outcomes": outcomes}))
