"""Scenarios of the version, the ID, the start time and the input that a job keeps."""

import asyncio
from functools import partial

from modes import call
from scenario import PHASE, Scenario, act, approved, client, get, queue, wait_delayed, wait_until

import runstate

RETRIED = set()  # job IDs


async def version():
    """No call depends on the version, or a worker that had lost it could find it again by trial."""
    return runstate.job_version()


async def start_time():
    return runstate.job_started_at().isoformat()


async def fail_until_retried():
    job_id = runstate.context().job_id
    link = await act(f"link to {job_id}")
    if PHASE == "park" and job_id not in RETRIED:
        raise runstate.NonRetryableError("outage")
    return [job_id, link]


def retry(job):
    wait_until(lambda: job.status().state == "failed")
    RETRIED.add(job.id)
    wait_delayed(job.retry())


@queue("tickets", client.agent, keep_history="7d")
async def tickets(_):
    return await act("close the ticket")


async def kept_input():
    """The ticket has succeeded under the first worker, so only its history has its input."""
    job = await call(tickets.send, tickets.asend, {"from": "Zoë 😀", "order": 2**63})
    await call(job.result, job.aresult)
    return (await call(get, partial(asyncio.to_thread, get), f"/tasks/{job.id}/steps?bodies=true"))["input"]


SCENARIOS = {
    "version": Scenario(version, queue="versioned"),
    "start time": Scenario(start_time),
    "retried job": approved(before=fail_until_retried, park=retry),
    "kept input": Scenario(kept_input, in_step=False),
}
