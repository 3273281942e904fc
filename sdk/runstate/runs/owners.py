"""Keep work with its owner: the job or the `use` block that has submitted it.

A call finds its run and its job in context variables, which Python gives to new tasks but not to threads. `patches`
gives them to the work items of thread pools too.

A plain thread, and a task that reads a queue, can serve anybody. Their calls are refused where the SDK knows that they
work for an owner whose context they lack. Where it can only suspect that, it warns.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any

from runstate._core.resources.lookup import is_split
from runstate._core.runtime.reporting import report, report_once
from runstate._core.work.call_tracking import setting
from runstate._core.work.job_context import JOB, POOL_JOB, JobContext, is_settled
from runstate._core.work.verdicts import RetryLater
from runstate.durable.state.routines import ROUTINE, RUNNING, Execution, current_runner
from runstate.errors import ConfigError, NonRetryableError
from runstate.runs.patches import IN_FAKE_JOB, STARTER, TAKEN, Owner, has_owner, is_stray, records_pools
from runstate.runs.run import USE, Run, outlives_job, used_run

_THREAD_REMEDY = "Submit the work to a ThreadPoolExecutor instead."
_QUEUE_REMEDY = (
    "Pass the work to the queue with `runstate.call_through` or `acall_through`. If a framework owns the queue, create "
    "that object inside the handler or the step that uses it."
)
_PLAIN_THREAD = (
    "its thread was started by a job or under `use`, but does not inherit that. "
    f"{_THREAD_REMEDY} For background work that belongs to no customer, call `runstate.run(name)`'s decorators."
)
_SHARED_READER = f"its task or thread has taken the work of another job or `use` block from a queue. {_QUEUE_REMEDY}"
_LATE_CALL = (
    "it belongs to a job or a `use` block that has ended, so it may work for another customer. If jobs or requests "
    "share a queue, pass it the work with `runstate.call_through` or `acall_through`. Otherwise await the call, or "
    "give the work a `use` of its own."
)


def check_run(run: Run, what: str) -> Run:
    """Return the current run of a call. Raises NonRetryableError if that is the run of another owner."""
    if TAKEN.get() and not _is_named(run):
        _refuse_other_run(what)
    if run.follows_use and run.space.session.has_requests and used_run() is None and is_stray():
        report_once(
            f"{what} works in the default run, because a thread does not inherit `use`. Requests can then get each "
            f"other's results and escape their budgets. {_THREAD_REMEDY} If the default run is intended, make the "
            "call through `runstate.run(name)`."
        )
    return run


def require_run(run: Run, what: str) -> Run:
    """Like `check_run`, for a call that reads a customer's data. It never falls back to the default run."""
    if outlives_job() and run.follows_use:
        with setting(POOL_JOB, None):  # as if it had not left its job
            return run.current()
    _refuse_lost_run(run, what)
    return check_run(run, what)


def check_budgets(run: Run, what: str, budgets: Iterable[Mapping[str, Any]]) -> None:
    """Raise NonRetryableError if a split budget could charge the wrong customer or request."""
    if any(map(is_split, budgets)):
        _refuse_lost_run(run, what)


def _is_named(run: Run) -> bool:
    """Return whether a call has this run from a client of `run` or `child`, and not from its context."""
    return not (run.follows_use or run.is_used)


def _refuse_lost_run(run: Run, what: str) -> None:
    if _is_named(run):
        return
    _refuse_other_run(what)
    if (starter := _open_starter()) is not None and not starter.has_run(None):
        raise _refusal(what, _PLAIN_THREAD, starter)
    job = JOB.get()
    if job is not None and is_settled(job) and POOL_JOB.get() is not job:
        use = USE.get()
        if use is not None and (use.is_of_job or use.has_exited):
            raise _refusal(what, _LATE_CALL, None)


def _refuse_other_run(what: str) -> None:
    for taken in TAKEN.get():
        if taken.is_pending and taken.use is USE.get() and not taken.owner.has_run(used_run()):
            raise _refusal(what, _SHARED_READER, taken.owner)


def _open_starter() -> Owner | None:
    starter = STARTER.get()
    return starter if starter is not None and starter.is_open and not has_owner() else None


def check_job(what: str) -> None:
    """Raise NonRetryableError if a call would go to the history and the stream of another owner's job."""
    for taken in TAKEN.get():
        if taken.is_pending and ROUTINE.get() is not None and taken.owner.job is not JOB.get():
            raise _refusal(what, _SHARED_READER, taken.owner)


def require_job(what: str) -> None:
    """Like `check_job`, for a step. Also raise if it belongs in a history that the caller lacks."""
    check_job(what)
    if ROUTINE.get() is None and not IN_FAKE_JOB.get():
        _refuse_lost_job(what)
        warn_if_unrecorded(what)


def _refuse_lost_job(what: str) -> None:
    for taken in TAKEN.get():
        if taken.is_pending and taken.owner.is_recorded and taken.owner.job is not JOB.get():
            raise _refusal(what, _SHARED_READER, taken.owner)
    if (starter := _open_starter()) is not None and starter.is_recorded:
        raise _refusal(what, _PLAIN_THREAD, starter)


def _execution_of(job: JobContext | None) -> Execution | None:
    return next((each for each in RUNNING.copy() if each.job is job), None)


def _refusal(what: str, cause: str, owner: Owner | None) -> NonRetryableError:
    """Also fail the owner's durable job. It would otherwise succeed if a thread or a framework drops the error."""
    message = f"{what} was refused, because {cause}"
    if owner is not None and (execution := _execution_of(owner.job)) is not None:
        execution.end.stop(NonRetryableError(message))
    return NonRetryableError(message)


def refuse_wait(verb: str, message: str) -> ConfigError:
    """Return the error for a wait without a history. Fail the job that the caller works for, if that is known."""
    _refuse_lost_job(verb)
    job = JOB.get()
    if (execution := _execution_of(job)) is not None and not execution.is_outlived:
        cause = f"{verb} was called in a `once` function, which cannot wait. Make that function a step."
        if POOL_JOB.get() is job and not records_pools(execution):
            cause = f"{verb} was called in a thread pool, whose calls this job does not record. Call it in the handler."
        execution.end.stop(NonRetryableError(cause))
    elif job is None and RUNNING:
        report(f"{verb} was refused, because its caller belongs to no job. A job may now continue without its answer.")
    return ConfigError(message)


def warn_if_unrecorded(what: str) -> None:
    """Warn of a call without a history, if the caller may be a thread or a task that works for a durable job."""
    if RUNNING and JOB.get() is None:
        warn_if_stray(f"{what} is not recorded")


def warn_if_stray(problem: str) -> None:
    """Warn of a call without a job, if its caller is a plain thread, or a task that has no run from `use` either."""
    if is_stray():
        report_once(f"{problem}, because its thread belongs to no job. If it works for one: {_THREAD_REMEDY}")
    elif used_run() is None and isinstance(current_runner(), asyncio.Task):
        report_once(
            f"{problem}, because its task belongs to no job. If it works for one: {_QUEUE_REMEDY} If it is meant for "
            "no job, as in a web route, make the call under `runstate.use`."
        )


def warn_if_late(execution: Execution) -> None:
    """Warn of a model call in a task that has outlived its attempt. The gate ends that task without an error."""
    end = execution.end
    has_paused = end.handler is not None and end.has_pause and isinstance(end.interrupt, RetryLater)
    is_unexpected = end.has_succeeded and not execution.has_left_calls  # the loser of a race is meant to stop here
    if (is_unexpected or has_paused) and isinstance(current_runner(), asyncio.Task):
        report_once(
            f"a model call was refused, because its task belongs to job {execution.task_id}, whose handler has ended. "
            "If jobs share that task, pass it work with `runstate.acall_through`. Otherwise await the call in the "
            "handler.",
            ("late call", execution.job.delivery.queue_id),
        )
