"""Decide what the error of a routine means for its next pass: a restart, another run of a failed call, or nothing."""

from __future__ import annotations

from contextlib import suppress

from runstate._core.runtime.reporting import report
from runstate._core.work.deliveries import format_error
from runstate._core.work.verdicts import RetryLater, Verdict, classify, follows_failed_job
from runstate.durable.engine.calls import LOGGED_CHARACTERS, DurableCall
from runstate.durable.history import exceptions
from runstate.durable.history.content import shorten
from runstate.durable.history.divergence import ONE_PERMIT, describe, repair_advice
from runstate.durable.history.rules import HANDLER, Record
from runstate.durable.state import builds
from runstate.durable.state.attempt_end import Phase
from runstate.durable.state.identity import next_try, report_try
from runstate.durable.state.restarts import Restart
from runstate.durable.state.routines import Execution, Routine
from runstate.durable.state.upcast_waits import begin_polls, undo_polls
from runstate.errors import DivergedError, NonRetryableError, RunstateError, causes_of


def ends_attempt(error: BaseException) -> bool:
    """Return whether an error is a wait or a refusal. Recording it would make every replay raise it again."""
    verdict = classify(error)
    return verdict.job in ("postpone", "return") or verdict.cause is not None


def is_final(execution: Execution, error: BaseException) -> bool:
    return verdict_on(execution, error).job == "fail"


def verdict_on(execution: Execution, error: BaseException) -> Verdict:
    return classify(error, non_retryable=execution.settings.non_retryable)


def after_error(routine: Routine, error: BaseException) -> bool:
    """Note what the next pass through a routine that has raised may find out again.

    Return whether that interrupts the attempt.
    """
    execution = routine.execution
    if execution.check is not None:
        return False
    is_refusal = ends_attempt(error) and not isinstance(error, RetryLater)
    is_early = find_unread(routine) is not None
    try:
        with execution.store.lock:
            routine.results.after_error(error, is_refusal=is_refusal, is_early=is_early)
            if isinstance(error, RetryLater) and not is_early:
                begin_polls(execution.store, routine.numbers)
            failures = [] if ends_attempt(error) else _find_causes(routine, error)
            causes = failures + routine.results.followed_failures(error)
            # An error that has been kept was due to run again, which a final one is after a retry.
            was_due = not ends_attempt(error) and _are_kept(routine, causes)
            is_due = was_due or (bool(failures) and not is_final(execution, error))
            is_left_over = is_due and _has_advanced_after_failure(routine)
            if is_left_over:
                _release_last_kept(routine)
            _doubt(routine, causes)
    except RunstateError as full:
        execution.end.stop(full)
        return True
    if is_left_over:
        execution.end.stop(Restart("another of its failed calls has yet to run again"))
    return is_left_over


# ------------------------------------------------------------------ early errors
#
# An *early error* is one that a routine raises before it is back where an earlier attempt left it.
#
# The same code has passed that point before, so the cause is a short outage, a deploy or a deliberate check. If the
# error became a step's outcome at once, a framework could catch it, and the job would succeed with its approval unread.


def find_unread(routine: Routine) -> Record | None:
    """Return the first step or wait of an earlier attempt that a routine would leave behind if it failed now."""
    store = routine.execution.store
    with store.lock:
        records = store.history.records_in(routine.number)
        open_waits = (each for each in records if each.kind == "wait" and store.history.outcome_of(each) is None)
        unread = routine.replay.next_start(0) or next(open_waits, None)
    return unread if unread is not None and unread.number <= store.last_loaded else None


def undo_polls_after_early_error(routine: Routine) -> None:
    """A late ending may be the cause of the error, which must then be neither recorded nor counted."""
    execution = routine.execution
    if routine.phase is Phase.UNWINDING or find_unread(routine) is None:
        return
    with execution.store.lock:
        ending = undo_polls(execution.store, routine.numbers)
    if ending is not None:
        execution.end.stop(ending)


async def restart_after(call: DurableCall, error: BaseException, unread: Record) -> None:
    """Raise Interrupted to restart the job after an early error in the call's routine, unless nothing is left to try.

    The job's own version gets a second try first. Otherwise a single failed connection could move the job to a later
    version whose code also fits its history.
    """
    execution = call.execution
    task_id = execution.task_id
    with call.store.lock:
        has_restarted = _restart_notes(call.routine) or call.store.history.version_trial(task_id)
    if has_restarted:
        await try_other_version(call)
        return
    text = shorten(exceptions.redact(format_error(error), execution.secrets), LOGGED_CHARACTERS)
    await call.append("note", {"restarted": True})  # which is refused if the error means that the job has ended
    report(f"job {task_id} restarts once, because its replay failed before {describe(unread)}: {text}")
    raise call.interrupt(Restart("its replay failed", execution.backoff_seconds))


async def try_other_version(call: DurableCall) -> None:
    """Raise Interrupted to restart the job under another version, if one may fit its history."""
    if call.execution.end.interrupt is not None:  # another branch may have begun a trial already
        raise call.interrupt()
    if (note := next_try(call.execution)) is not None:
        # The interrupt comes first, because another branch's new call would end the trial.
        interrupted = call.interrupt(Restart("it tries another version"))
        report_try(call.execution, note)
        await call.append("note", note)
        raise interrupted


async def decline_after(call: DurableCall, start: Record, error: BaseException, unread: Record) -> None:
    """Raise Interrupted if another build may get past an early error of a step, which its record would prevent."""
    if await call.request(builds.decline_fields(call.execution)) is not None:
        text = shorten(exceptions.redact(format_error(error), call.execution.secrets), LOGGED_CHARACTERS)
        raise call.interrupt(DivergedError(f"{describe(start)} fails before it is back at {describe(unread)}: {text}"))


def report_unread(call: DurableCall, start: Record, unread: Record) -> None:
    """Warn that an early error has become the outcome of a step."""
    job_id = call.execution.task_id
    report(
        f"job {job_id}: {describe(start)} has failed before it came back to {describe(unread)}. It leaves its records "
        f"from there on unread, and any answer that it waited for. `runstate explain {job_id}` shows what it had done. "
        "If it fails there on purpose, move that check after its wait."
    )


def forget_restart(routine: Routine) -> None:
    """Allow another restart to a routine that pauses after its replay, because a chat can meet many outages."""
    store = routine.execution.store
    with store.lock:
        if routine.execution.check is None and routine.replay.awaited is None:
            store.discard(_restart_notes(routine))


def _restart_notes(routine: Routine) -> list[Record]:
    return routine.execution.store.history.notes_in(routine.number, "restarted")


# ------------------------------------------------------------------ passing errors
#
# A failed call runs again after its routine has raised the error, even if a parallel branch has started a step since.
#
# That is safe only if no later call depends on the error, as an undo in an `except` block does. The next pass finds
# out: it withholds the error. If it repeats all other records, none has needed it. If it is stuck, `turns` keeps the
# error. Hold the store's lock.


def _find_causes(routine: Routine, error: BaseException) -> list[Record]:
    """Return the failed steps and model calls that may be the cause of an error in a routine with branches."""
    if not routine.has_branches:
        return []
    causes = {id(each) for each in causes_of(error, implicit=False)}
    failures = [outcome for raised, outcome in routine.errors if id(raised) in causes]
    if failures or follows_failed_job(error):
        return failures
    # A provider's client makes its own error of a response.
    call = routine.execution.store.history.uncured_failure(routine.number)
    return [] if call is None else [call]


def _has_advanced_after_failure(routine: Routine) -> bool:
    """Return whether a routine that has failed before has made progress, and has met no new failure.

    A handler that collects errors may raise one at a time. Each would otherwise use an attempt for the same outage.
    """
    history = routine.execution.store.history
    new = [each for each in history.records_in(routine.number) if each.number > routine.replay.newest]
    # A model call that differs in every pass would restart the job, and be paid for, without end.
    idle = ("note", "model") if history.notes_in(routine.number, "unrepeated") else ("note",)
    has_advanced = any(each.kind not in idle for each in new) and not any(each.failed for each in new)
    return has_advanced and bool(history.notes_in(routine.number, "doubts"))


def _are_kept(routine: Routine, failures: list[Record]) -> bool:
    kept = routine.execution.store.history.listed_in(routine.number, "keeps")
    return bool(failures) and all(each.number in kept for each in failures)


def _release_last_kept(routine: Routine) -> None:
    """Let the next pass withhold the error that `turns` has kept last, now that another one is gone."""
    store = routine.execution.store
    store.discard(store.history.notes_in(routine.number, "keeps")[-1:])


def _doubt(routine: Routine, failures: list[Record]) -> None:
    """Note the failures that a routine has raised. Without branches, every later call depends on them."""
    store = routine.execution.store
    numbers = sorted({each.number for each in failures})
    # Only the error that was raised last is withheld alone, so another one may have been kept without need.
    is_final = _are_kept(routine, failures) and numbers[-1:] == store.history.raised_in(routine.number)[-1:]
    if numbers and routine.has_branches and not is_final:
        store.append("note", routine.number, {"doubts": numbers})
    elif failures and routine.number == HANDLER:
        first = min(each.ends or each.number for each in failures)
        advice = repair_advice(routine.execution.task_id, first)
        hint = f" {ONE_PERMIT}" if routine.has_branches else ""
        routine.execution.job.remedy = f"This error is final, because a later call depends on it. {advice}{hint}"


def discard_doubted(routine: Routine) -> None:
    """Call this before a live call. If the replay has ended without those failures, nothing needs them."""
    store = routine.execution.store
    while routine.replay.doubted and routine.replay.awaited is None:
        failure = routine.replay.doubted.pop()
        if failure.kind == "note":  # which still stands in for its job, if that has been deleted
            with suppress(NonRetryableError):  # a full history fails at its next call
                store.append("note", routine.number, {"voids": [failure.number]})
        else:
            store.discard([failure])
        if failure.ends:
            store.discard_tails(store.history.to_discard(failure.ends))
