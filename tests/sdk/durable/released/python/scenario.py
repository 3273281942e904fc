"""What all scenarios share: the client, the report, and the ways to pause."""

import os
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import httpx2
from modes import native, receive, sleep, step

import runstate

PHASE = sys.argv[2]
HANG_SECONDS = 120
POLL_SECONDS = 0.02
REPORT = {
    "jobs": {},  # their IDs, and whatever else the first worker passes to the second
    "saw": {},  # what the calls before the pause returned
    "keys": {},  # of the steps in progress
    "effects": [],  # the requests that reached the provider, and the steps and child jobs that ran
    "results": {},
}
STOPPED = set()  # job IDs
# With 2 attempts, the resumed jobs would run one at a time.
OPTIONS = {"attempts": 3, "concurrency": 100, "backoff": 0, "lease": "10m"}
REPLAY = {"replay_timeout": HANG_SECONDS / 4}  # so that a divergence is reported as one
IMPATIENT = {"replay_timeout": 3} if PHASE == "park" else {}  # for a replay that is meant to be stuck
PATIENT = IMPATIENT or {"replay_timeout": 3 * HANG_SECONDS}  # for one that only a note can get going again
PAYLOAD_STORE = None if PHASE == "replay" else "payloads"

client = runstate.Runstate(run="released", timeout=HANG_SECONDS, payload_store=PAYLOAD_STORE)
storeless = runstate.Runstate(run="released", timeout=HANG_SECONDS)


def queue(name, define=client.queue, **options):
    replay = REPLAY if options.get("durable") or define == client.agent else {}
    return lambda function: define(name, native(function), **(OPTIONS | replay | options))


def get(path):
    """Read from the HTTP API what the SDK does not show."""
    url = f"{os.environ['RUNSTATE_ENDPOINTS']}/v1/spaces/{os.environ['RUNSTATE_SPACE_ID']}{path}"
    headers = {"authorization": f"Bearer {os.environ['RUNSTATE_API_KEY']}"}
    return httpx2.get(url, headers=headers, timeout=HANG_SECONDS, trust_env=False).raise_for_status().json()


def effect(label):
    """Note that something ran. The result shows which worker ran it."""
    REPORT["effects"].append(label)
    return f"{label} ({PHASE})"


@step()
async def act(label):
    return effect(label)


async def nothing():
    return None


async def stop():
    """Stay here until the first worker dies."""
    STOPPED.add(runstate.context().job_id)
    while PHASE == "park":
        await sleep(60)


async def approval():
    return await receive("approval", timeout="3d")


def wait_until(condition):
    until = time.monotonic() + HANG_SECONDS
    while not condition():
        assert time.monotonic() < until, "timed out"
        time.sleep(POLL_SECONDS)


def wait_stopped(job):
    wait_until(lambda: job.id in STOPPED)


def wait_state(job, state):
    wait_until(lambda: job.status().state == state)


def wait_delayed(job):
    wait_state(job, "delayed")


@dataclass(frozen=True)
class Scenario:
    """One parked job.

    Attributes:
        before: Runs first in the handler. It must return the same value to both workers.
        pause: Runs next, and ends only under the second worker.
        in_step: Whether `pause` runs inside a step.
        queue: The name of the job's queue.
        messages: The topics and data that the job gets before the first worker starts.
        answers: Those that it gets before the second worker starts.
        park: Given the job, returns once the first worker may die.
        finish: Given the job, returns how it has ended under the second worker.
    """

    before: Callable = nothing
    pause: Callable = stop
    in_step: bool = True
    queue: str = "jobs"
    messages: Sequence = ()
    answers: Sequence = ()
    park: Callable = wait_stopped
    finish: Callable = lambda job: job.result(HANG_SECONDS)


def approved(**fields):
    """Return a scenario whose job waits for an approval, and gets it between the workers."""
    return Scenario(**{"pause": approval, "answers": [("approval", "approved")], "park": wait_delayed, **fields})
