"""Handles for jobs that were sent to a queue, and the errors for jobs that end without a result."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from runstate._operations.long_poll import poll_while
from runstate._runtime.loop import run_async, run_sync
from runstate._session.session import Space
from runstate.errors import RunstateError, StoppedError, TaskFailedError, TimeoutError
from runstate.units import Duration, parse_duration

R = TypeVar("R")

TERMINAL_STATES = frozenset({"SUCCEEDED", "FAILED", "CANCELLED", "EXPIRED"})
HANDLER_ERROR_PREFIX = "handler_error: "  # the cluster prepends this to a handler's error in a failure reason


@dataclass(frozen=True)
class Address:
    """The destination of a queue's jobs.

    Attributes:
        scope_id: The run's ID.
        mailbox_id: The queue's ID.
        requirements: The request fields that give each job its resource requirements. Empty if it has none.
    """

    scope_id: str
    mailbox_id: str
    requirements: Mapping[str, Any]


class Job(Generic[R]):
    """A handle for a job, returned by `Queue.send`. It can be pickled.

    Producers that send the same input in the same run get handles for the same job.

    Attributes:
        id: The ID of the job's task.
    """

    def __init__(self, space: Space, id: str) -> None:
        self.id = id
        self._space = space

    def result(self, timeout: Duration | None = None) -> R:
        """Wait for the job to end, and return its handler's result.

        Args:
            timeout: The maximum wait, in seconds or as a string such as `"5m"`. By default, there is no limit.

        Raises:
            TaskFailedError: The job failed, expired or was cancelled.
            StoppedError: The run ended before the job did.
            TimeoutError: The job did not end within `timeout`. It is not cancelled.
        """
        result: R = run_sync(_result(self._space, self.id, parse_timeout(timeout)))
        return result

    async def aresult(self, timeout: Duration | None = None) -> R:
        """Async version of `result`."""
        result: R = await run_async(_result(self._space, self.id, parse_timeout(timeout)))
        return result

    def __repr__(self) -> str:
        return f"<Job {self.id}>"


def parse_timeout(timeout: Duration | None) -> float:
    """Return a timeout in seconds, or infinity for None. Raises ConfigError."""
    return math.inf if timeout is None else parse_duration(timeout, "timeout")


async def _result(space: Space, job_id: str, seconds: float) -> Any:
    until = asyncio.get_running_loop().time() + seconds
    task = await poll_while(space, f"/tasks/{job_id}", lambda task: task["state"] not in TERMINAL_STATES, until)
    if task["state"] not in TERMINAL_STATES:
        raise TimeoutError(
            f"job {job_id} has not ended within {seconds:g} s and was not cancelled. "
            "Check that a worker serves its queue, then call result() again or raise timeout=."
        )
    if task["state"] != "SUCCEEDED":
        raise job_error(task)
    return task["outcome"]


def job_error(task: Mapping[str, Any]) -> RunstateError:
    """Return the exception for a job that ended without a result."""
    job_id, reason = task["id"], task.get("outcomeReason") or task["state"].lower()
    if reason == "scope_cancelled":
        return StoppedError(f"job {job_id} was cancelled because its run ended; send it again in a new run")
    if task["state"] != "FAILED":
        return TaskFailedError(f"job {job_id} is {task['state']}: {reason}", job_id=job_id, reason=reason)
    return TaskFailedError(reason.removeprefix(HANDLER_ERROR_PREFIX), job_id=job_id, reason=reason)
