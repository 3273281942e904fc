"""Mark the work that a job has submitted to a thread pool. Unlike a task, it leaves its job when that has ended."""

from __future__ import annotations

from contextvars import ContextVar

from runstate._core.work.job_context import JobContext, State

POOL_JOB: ContextVar[JobContext | None] = ContextVar("runstate_pool_job", default=None)


def is_settled(job: JobContext) -> bool:
    """Return whether an attempt has ended by itself, as opposed to running or having been aborted."""
    return job.delivery.state in (State.FINISHING, State.ENDED) and not job.has_ended
