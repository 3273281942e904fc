"""The status of a job, which `Job.status`, `Job.wake` and `Job.cancel` return."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal

from runstate._core.identity.keys import OMIT_NONE
from runstate.errors import ConfigError
from runstate.runs.events import RunEvent, last_event

HANDLER_ERROR_PREFIX = "handler_error: "  # the cluster prepends this to a handler's error in a failure reason


@dataclass(frozen=True)
class WaitsFor:
    """The messages and other jobs that a job waits for.

    Attributes:
        topics: The topics on which it waits for a message.
        until: The earliest deadline of those waits, or `None`.
        jobs: The number of unfinished jobs that it waits for, including those of its gathers.
    """

    topics: tuple[str, ...]
    until: datetime | None
    jobs: int


@dataclass(frozen=True)
class JobStatus:
    """The state of a job's latest generation.

    Attributes:
        id: The job's ID.
        state: `"delayed"` covers a paused job, a backoff and `send(delay=)`. The last four states are final.
        attempt: The number of attempts that the job has used, including a running one.
        partition: The job's partition, or `None`.
        delayed_until: When the delay ends, or `None` in other states.
        error: Why the job ended without a result. Otherwise the error of its last failed attempt, or `None`.
        event: The latest event that its handler has emitted, or `None`.
        parent_id: The first ID of the job whose handler sent it, or `None`.
        waits_for: The messages and other jobs that it waits for, or `None`. Only `status` reports them.
        limited_by: The quota, pool or budget for which its handler is waiting, or `None`. Only `status` reports it.
    """

    id: str
    state: Literal["waiting", "delayed", "running", "succeeded", "failed", "cancelled", "expired"]
    attempt: int
    partition: str | None
    delayed_until: datetime | None
    error: str | None
    event: RunEvent | None
    parent_id: str | None = field(default=None, metadata={OMIT_NONE: True})
    waits_for: WaitsFor | None = field(default=None, metadata={OMIT_NONE: True})
    limited_by: str | None = field(default=None, metadata={OMIT_NONE: True})

    # These two are not fields, because a status can be part of the key of a recorded step, which must not change.

    @property
    def run_id(self) -> str:
        """The ID of the job's run. A job of a `gather` is in a child run that the call has created."""
        run_id: str = self._attached("run_id")
        return run_id

    @property
    def first_id(self) -> str | None:
        """The job's ID before any retry. It is `None` if the cluster did not store it at the last retry."""
        first_id: str | None = self._attached("first_id")
        return first_id

    def _attached(self, name: str) -> Any:
        if f"_{name}" not in vars(self):
            raise ConfigError(
                f"the status of job {self.id} has no {name}, because it is a copy, such as the result of a step. Read "
                f"{name} from the status that the job's handle returns, and return that value from the step."
            )
        return vars(self)[f"_{name}"]


def job_status(task: Mapping[str, Any]) -> JobStatus:
    until = datetime.fromisoformat(task["delayedUntil"]) if "delayedUntil" in task else None
    state = task["state"].lower()
    if state == "pending":
        state = "waiting" if until is None else "delayed"
    error = failure_text(task) if state == "failed" else task.get("outcomeReason") or task.get("lastError")
    status = JobStatus(
        task["id"],
        state,
        task["attempt"],
        task.get("partition"),
        until,
        error,
        last_event(task),
        task.get("parentId"),
        parse_waits(task["waitsFor"]) if "waitsFor" in task else None,
        task.get("limitedBy"),
    )
    vars(status)["_run_id"] = task["scopeId"]
    vars(status)["_first_id"] = task.get("originId", None if "retryOf" in task else task["id"])
    return status


def failure_text(task: Mapping[str, Any]) -> str:
    reason: str = task.get("outcomeReason") or "failed"
    if reason == "attempts_exhausted" and task.get("lastError"):
        return f"no attempts are left; last error: {task['lastError']}"
    return reason.removeprefix(HANDLER_ERROR_PREFIX).removeprefix("budget_refused: ")


def parse_waits(waits: Mapping[str, Any]) -> WaitsFor:
    return WaitsFor(
        topics=tuple(dict.fromkeys(topic for wait in waits["messages"] for topic in wait["topics"])),
        until=min((datetime.fromisoformat(wait["until"]) for wait in waits["messages"] if wait["until"]), default=None),
        jobs=len(waits["tasks"]) + sum(group["pending"] for group in waits["groups"]),
    )
