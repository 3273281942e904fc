"""Jobs: what was sent to a queue, and what became of it."""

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
HANDLER_ERROR_PREFIX = "handler_error: "  # before what a handler raised, in the reason of a failure


@dataclass(frozen=True)
class Address:
    """Where the jobs of a queue go. needs: what each says of them, as the cluster takes it."""

    scope_id: str
    mailbox_id: str
    requirements: Mapping[str, Any]


class Job(Generic[R]):
    """A job that was sent. It is the same for everybody who sends the same input in the same run. Can be pickled."""

    def __init__(self, space: Space, id: str) -> None:
        """As `Queue.send` makes it."""
        self.id = id
        self._space = space

    def result(self, timeout: Duration | None = None) -> R:
        """Wait for what its handler gives. timeout: for how long; by default until it has ended.

        Raises TaskFailedError when it has failed, StoppedError when its run ended before it, and TimeoutError when it
        takes longer; it goes on then.
        """
        result: R = run_sync(_result(self._space, self.id, parse_timeout(timeout)))
        return result

    async def aresult(self, timeout: Duration | None = None) -> R:
        """As `result`."""
        result: R = await run_async(_result(self._space, self.id, parse_timeout(timeout)))
        return result

    def __repr__(self) -> str:
        return f"<Job {self.id}>"


def parse_timeout(timeout: Duration | None) -> float:
    """Without end when there is none. Raises ConfigError."""
    return math.inf if timeout is None else parse_duration(timeout, "timeout")


async def _result(space: Space, job_id: str, seconds: float) -> Any:
    until = asyncio.get_running_loop().time() + seconds
    task = await poll_while(space, f"/tasks/{job_id}", lambda task: task["state"] not in TERMINAL_STATES, until)
    if task["state"] not in TERMINAL_STATES:
        raise TimeoutError(f"job {job_id} has not ended within {seconds:g} s; it goes on")
    if task["state"] != "SUCCEEDED":
        raise job_error(task)
    return task["outcome"]


def job_error(task: Mapping[str, Any]) -> RunstateError:
    """The error for a job that has ended without a result."""
    job_id, reason = task["id"], task.get("outcomeReason") or task["state"].lower()
    if reason == "scope_cancelled":
        return StoppedError(f"job {job_id}: its run ended before it did")
    if task["state"] != "FAILED":
        return TaskFailedError(f"job {job_id} is {task['state']}: {reason}", job_id=job_id, reason=reason)
    return TaskFailedError(reason.removeprefix(HANDLER_ERROR_PREFIX), job_id=job_id, reason=reason)
