"""Let a routine that has raised wait for its jobs again, because it may be polling them."""

from __future__ import annotations

from runstate._operations.consuming.delays import RetryLater
from runstate._operations.consuming.verdicts import failed_job_ids, follows_failed_job
from runstate._operations.durable.early_errors import find_unread
from runstate._operations.durable.other_jobs.child_notes import Cause
from runstate._operations.durable.restarts import UNFIT_RESULT, Restart
from runstate._operations.durable.routines import Routine
from runstate._runtime.reporting import report
from runstate.errors import RunstateError


def after_error(routine: Routine, error: BaseException, *, is_refusal: bool) -> Exception | None:
    """Apply the rules of forgetting to a routine that has raised. Return what must replace its error, if anything."""
    if routine.execution.check is not None:
        return None
    try:
        if routine.execution.store.is_agent:
            with routine.execution.store.lock:
                routine.results.note_raised(failed_job_ids(error))
        if is_refusal:
            return None
        restart = _decide(routine, _cause_of(error), error)
        if isinstance(error, RetryLater):  # the routines around a step never see this error
            for outer in list(routine.lineage())[1:]:
                _decide(outer, "busy step", error)
    except RunstateError as full:
        return full
    return restart


def _cause_of(error: BaseException) -> Cause:
    if isinstance(error, RetryLater):
        return "postponement"
    return "failed job" if follows_failed_job(error) else "error"


def _decide(routine: Routine, cause: Cause, error: BaseException) -> Restart | None:
    store = routine.execution.store
    with store.lock:
        decision = routine.results.decide(cause, is_early=find_unread(routine) is not None)
        is_doubtful = decision == "forget" and routine.results.forgets_past_message
        if decision == "forget" and not isinstance(error, RetryLater):  # a step that has failed must run again
            store.discard(store.history.to_discard(routine.number, unanswered=routine.execution.unanswered))
    if is_doubtful:
        report(
            f"job {routine.execution.task_id} raised after it had only replayed its history, so it waits again for the "
            "jobs that it had gone on without. A message that it has received, such as an approval, may not cover "
            "their results. To keep the first outcome, define its queue with `runstate.agent`."
        )
    if decision == "keep":
        return None
    return Restart("it raised after a timeout" if decision == "forget" else UNFIT_RESULT)
