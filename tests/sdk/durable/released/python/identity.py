"""Scenarios of the version, the ID and the start time that a job keeps."""

from scenario import PHASE, Scenario, act, approved, wait_delayed, wait_until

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


SCENARIOS = {
    "version": Scenario(version, queue="versioned"),
    "start time": Scenario(start_time),
    "retried job": approved(before=fail_until_retried, park=retry),
}
