"""Report the calls that may work for a durable job, but have lost its context or got that of another job.

A framework shows a tool's error only to the model, so the job could otherwise succeed without its approval.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from typing import TypeVar

from runstate._operations.call_tracking import setting
from runstate._operations.consuming.delays import RetryLater
from runstate._operations.durable.state.routines import ROUTINE, RUNNING, Execution, current_runner
from runstate._operations.job_context import JOB
from runstate._runtime.reporting import report, report_once
from runstate.errors import ConfigError, NonRetryableError
from runstate.verbs import stray_threads
from runstate.verbs.runs import used_run

T = TypeVar("T")

_POOL_REMEDY = "pass thread_pools=True to the queue or agent, or define the tool with `async def`"
_TASK_REMEDY = (
    "If a queue or a framework's runtime does this work for a job, start that inside the handler, or pass it the work "
    "with `runstate.call_through` or `acall_through`."
)

# The attempt that has submitted the running work to a thread pool. The work may outlive it by far.
_SUBMITTER: ContextVar[weakref.ref[Execution] | None] = ContextVar("runstate_submitter", default=None)


def with_submitter(work: Callable[[], T]) -> Callable[[], T]:
    """Return work for a thread pool that knows the caller's attempt, although it does not belong to that."""
    routine = ROUTINE.get()
    submitter = _SUBMITTER.get() if routine is None else weakref.ref(routine.execution)

    def run() -> T:
        with setting(_SUBMITTER, submitter):
            return work()

    return run


def works_for_job() -> bool:
    """Return whether the caller is in a durable job, or in work that one has submitted to a thread pool."""
    return ROUTINE.get() is not None or _SUBMITTER.get() is not None


def warn_if_unrecorded(what: str) -> None:
    """Warn of a call without a history, if the caller may be a thread or a task that works for a durable job."""
    if not RUNNING or JOB.get() is not None:
        return
    if stray_threads.is_stray():
        report_once(
            f"{what} is not recorded, because its thread belongs to no job. If a durable job started that thread, a "
            f"restart repeats the call. {stray_threads.REMEDY} If a framework starts it for a tool, {_POOL_REMEDY}."
        )
    else:
        warn_if_stray_task(f"{what} is not recorded")


def warn_if_stray_task(problem: str) -> None:
    """Warn of a call without a job, if its caller is an asyncio task that has no run from `use` either."""
    if used_run() is None and isinstance(current_runner(), asyncio.Task):
        report_once(
            f"{problem}, because its task belongs to no job. {_TASK_REMEDY} If it is meant for no job, as in a web "
            "route, make the call under `runstate.use`."
        )


def warn_if_late(execution: Execution) -> None:
    """Warn of a model call in a task that has outlived its attempt. A task keeps the job that happened to start it."""
    end = execution.end
    has_paused = end.handler is not None and end.has_pause and isinstance(end.interrupt, RetryLater)
    if (end.has_succeeded or has_paused) and isinstance(current_runner(), asyncio.Task):
        report_once(
            f"a model call was refused, because its task belongs to job {execution.task_id}, whose handler has ended. "
            "If that task works for several jobs, their calls go to the stream, history and bill of the first. Give "
            "each job its own task, or pass it work with `runstate.acall_through`. Otherwise await the call in the "
            "handler.",
            ("late call", execution.job.delivery.queue_id),
        )


def refuse_wait(verb: str, message: str) -> ConfigError:
    """Return the error for a wait without a history. Fail the job that the caller works for, if that is known."""
    job = JOB.get()
    running = RUNNING.copy()
    if job is not None:
        owner = next((each for each in running if each.job is job), None)
        cause = f"{verb} was called in a `once` function, which cannot wait. Make that function a step."
    else:
        owner = None if (submitter := _SUBMITTER.get()) is None else submitter()
        cause = f"{verb} was called in a thread pool, whose threads belong to no job. To change that, {_POOL_REMEDY}."
    if owner is not None and owner in running:
        owner.end.stop(NonRetryableError(cause))
    elif job is None and running:
        report(
            f"{verb} was refused, because its caller belongs to no job. A job may now continue without its answer. "
            f"{_TASK_REMEDY} For a thread pool, {_POOL_REMEDY}."
        )
    return ConfigError(message)
