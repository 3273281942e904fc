"""0.3.0: serve a queue until its run ends or SIGTERM arrives, and print every attempt.

A job's input has these fields:
    number: Identifies the job within a test.
    ms: How long to work on it.
    until: Files to wait for, one per attempt. The last one applies to all later attempts.
    persists: Keep working after the context's signal is set.
    good: Fail every attempt before this one.
    dies: Crash the process on every attempt up to this one.
    bytes: The size of the result as JSON.
    cost: The cost that the result reports to a budget.
"""

import json
import os
import signal
import sys
import time
from collections.abc import Iterator

import runstate

DIED = 77

name, kind, options = sys.argv[1], sys.argv[2], json.loads(sys.argv[3])


def say(**facts: object) -> None:
    os.write(1, (json.dumps(facts) + "\n").encode())  # a single write, because several threads print


def work(job: dict) -> Iterator[float]:
    """Run a job, yielding the seconds to sleep at each wait, and return its result."""
    context = runstate.context()
    number, attempt = job["number"], context.attempt
    took = time.monotonic_ns()
    say(began=number, attempt=attempt, by=os.getpid(), key=context.key, run=context.run.id)
    say(hold=f"{number}/{attempt}", units=1, asked=took, took=took)
    end, until = time.monotonic() + job.get("ms", 0) / 1000, ["/", *job.get("until", [])]
    while time.monotonic() < end or not os.path.exists(until[min(attempt, len(until) - 1)]):
        if context.signal.is_set() and not job.get("persists"):
            say(lost=number, attempt=attempt, reason=type(context.signal.reason).__name__)
            raise RuntimeError("the hold was lost")
        yield 0.01
    if attempt <= job.get("dies", 0):
        os._exit(DIED)
    say(hold=f"{number}/{attempt}", gave=time.monotonic_ns())
    if attempt < job.get("good", 1):
        raise ValueError(f"try {attempt} is bad ✗")
    say(ended=number, attempt=attempt)
    if "bytes" in job:
        return "x" * (job["bytes"] - 2)
    return {"number": number, "attempt": attempt, "by": os.getpid(), "cost": job.get("cost", "0"), "text": "größe ✓"}


def plain(job: dict) -> object:
    steps = work(job)
    while True:
        try:
            time.sleep(next(steps))
        except StopIteration as end:
            return end.value


async def aware(job: dict) -> object:
    steps = work(job)
    while True:
        try:
            await runstate.context().signal.wait(next(steps))
        except StopIteration as end:
            return end.value


if "budget" in options:
    options["budget"]["cost"] = lambda result: result["cost"]
if options.pop("keyed", False):
    options["key"] = lambda job: str(job["number"])
runstate.queue(name, plain if kind == "plain" else aware, **options)
signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # until serve() installs its own handler
say(serves=True)
try:
    runstate.serve()
    say(served=time.monotonic_ns())
except runstate.RunstateError as error:
    say(refused=error.code, message=str(error))
