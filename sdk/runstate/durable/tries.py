"""Run the function of a routine once, and note how it has ended. The handler and each try of a step do that."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from runstate._core.runtime.reporting import report
from runstate._core.work.verdicts import RetryLater, classify
from runstate.durable.engine import failures as early_errors
from runstate.durable.engine import gate, passing_errors, turns
from runstate.durable.engine.calls import LOGGED_CHARACTERS, DurableCall
from runstate.durable.history.content import failure_text, shorten
from runstate.durable.history.rules import HANDLER
from runstate.durable.state import polls
from runstate.durable.state.attempt_end import Phase
from runstate.durable.state.restarts import Restart
from runstate.durable.state.routines import OTHER_JOBS, Execution, Routine, current_runner
from runstate.errors import RunstateError

T = TypeVar("T")


def ends_attempt(error: BaseException) -> bool:
    """Return whether an error is a wait or a refusal. Recording it would make every replay raise it again."""
    verdict = classify(error)
    return verdict.job in ("postpone", "return") or verdict.cause is not None


def is_final(execution: Execution, error: BaseException) -> bool:
    return classify(error, non_retryable=execution.settings.non_retryable).job == "fail"


def error_to_record(execution: Execution, error: Exception) -> BaseException:
    """Return what stands for a step's error. A record cannot hold a group, so that is the member that decides."""
    verdict = classify(error, non_retryable=execution.settings.non_retryable)
    return verdict.blamed if isinstance(error, ExceptionGroup) else error


async def run_function(call: DurableCall, function: Callable[[], Awaitable[T]]) -> T:
    """Run the function of the call's routine. It returns only after all its records have been replayed."""
    routine = call.routine
    routine.task = None if call.blocking else asyncio.current_task()
    routine.runner = current_runner()
    call.is_own = True
    try:
        value = await _call(call, function)
        _note_returned(routine)
        routine.skip_notes()
        await turns.wait_for_turn(call, None)
        if not (routine.is_cut_short or routine.phase is Phase.UNWINDING):
            gate.raise_if_timed_out_in_replay(call)
            _raise_if_model_has_failed(routine)
    except Exception as error:
        _note_raised(routine, error)
        _undo_polls_after_early_error(routine)
        if (verdict := classify(error, non_retryable=routine.execution.settings.non_retryable)).job == "postpone":
            raise verdict.blamed from verdict.blamed.__cause__  # so the engine meets no wrapped RetryLater
        raise
    return value


async def _call(call: DurableCall, function: Callable[[], Awaitable[T]]) -> T:
    """A postponement waits for the calls that were overtaken. Otherwise each pass could skip them in silence."""
    routine = call.routine
    try:
        with routine.entered():
            return await function()
    except Exception as error:
        with call.store.lock:
            has_gap = routine.replay.is_unordered and routine.state != "left"
        if has_gap and classify(error).job == "postpone":
            routine.skip_notes()
            with call.store.lock:
                record = routine.replay.first_in_order()
            await turns.wait_for_turn(call, record)
        raise


def _note_returned(routine: Routine) -> None:
    with routine.execution.store.lock:
        if routine.state == "left":
            return
        routine.state = "returned"
    if pauses := routine.pauses:
        remedy = "Use `runstate.receive_any(topics, timeout=...)` for the first of several messages."
        if pauses[0].name == OTHER_JOBS:
            remedy = "With pause_after=, put long work beside a wait for a job into a step."
        report(
            f"job {routine.execution.task_id} sleeps until its wait for {pauses[0].name!r} ends, "
            f"although the code around that wait has returned. Nothing wins a race against a wait. {remedy}"
        )


def _note_raised(routine: Routine, error: Exception) -> None:
    """A step's failure takes precedence over its waits, or it would stay hidden until somebody has answered them."""
    execution = routine.execution
    with execution.store.lock:
        if routine.state == "left":
            return
        routine.state = "raised"
        routine.wake_all()  # their turns may never come
        is_interrupted = routine.phase is Phase.UNWINDING or execution.job.has_ended
        if routine.number != HANDLER and not (is_interrupted or execution.check or ends_attempt(error)):
            execution.end.withdraw(routine.pauses)
            routine.forget_job_waits()


def _undo_polls_after_early_error(routine: Routine) -> None:
    """A late ending may be the cause of the error, which must then be neither recorded nor counted."""
    execution = routine.execution
    if routine.phase is Phase.UNWINDING or early_errors.find_unread(routine) is None:
        return
    with execution.store.lock:
        ending = polls.undo(execution.store, routine.numbers)
    if ending is not None:
        execution.end.stop(ending)


def after_error(routine: Routine, error: BaseException) -> bool:
    """Note what the next pass through a routine that has raised may find out again.

    Return whether that interrupts the attempt.
    """
    execution = routine.execution
    if execution.check is not None:
        return False
    is_refusal = ends_attempt(error) and not isinstance(error, RetryLater)
    is_early = early_errors.find_unread(routine) is not None
    try:
        with execution.store.lock:
            routine.results.after_error(error, is_refusal=is_refusal, is_early=is_early)
            if isinstance(error, RetryLater) and not is_early:
                polls.begin(execution.store, routine.numbers)
            failures = [] if ends_attempt(error) else passing_errors.find_causes(routine, error)
            is_left_over = passing_errors.are_left_over(routine, failures) and not is_final(execution, error)
            if is_left_over:
                passing_errors.release_last_kept(routine)
            passing_errors.doubt(routine, failures + routine.results.followed_failures(error))
    except RunstateError as full:
        execution.end.stop(full)
        return True
    if is_left_over:
        execution.end.stop(Restart("another of its failed calls has yet to run again"))
    return is_left_over


def _raise_if_model_has_failed(routine: Routine) -> None:
    """Some clients end a stream without raising its error, so that the routine returns an empty answer."""
    store = routine.execution.store
    with store.lock:
        has_open_stream = bool(routine.responses)
        failure = store.history.unhandled_failure(routine.number)
    if failure is None or has_open_stream:  # which is a later call, although it has no record yet
        return
    who = "its handler" if routine.number == HANDLER else "a step"
    text = shorten(failure_text(failure.body), LOGGED_CHARACTERS)
    problem = f"{who} returned although its last call of model {failure.name!r} had failed ({text})"
    raise RuntimeError(f"{problem}. To go on without that answer, call another model or a step after it.")
