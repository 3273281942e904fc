"""Run a durable job's handler from its first line, and end its attempt."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import TypeVar

from runstate._core.runtime.reporting import report, report_once
from runstate._core.work.verdicts import RetryLater, follows_failed_job
from runstate.durable.engine import failures as early_errors
from runstate.durable.engine.calls import DurableCall, Interrupted
from runstate.durable.history.rules import HANDLER, STARTS, Record
from runstate.durable.other_jobs import job_waits
from runstate.durable.state import failed_steps, restarts, streaming
from runstate.durable.state.attempt_end import HandlerEnd, Phase
from runstate.durable.state.identity import next_try, report_try
from runstate.durable.state.restarts import Restart
from runstate.durable.state.routines import RAISED, RUNNING, Execution, Routine
from runstate.durable.tries import after_error, ends_attempt, is_final, run_function
from runstate.durable.warnings.idle_meters import warn_of_idle_meters
from runstate.errors import DivergedError, RunstateError

T = TypeVar("T")


async def run_handler(execution: Execution, handler: Callable[[], Awaitable[T]], *, blocking: bool) -> T:
    """Run a handler from its first line. Return its result, or raise what the attempt ends with."""
    call = DurableCall(Routine(execution), blocking=blocking)
    work = run_function(call, handler)
    RUNNING.add(execution)
    execution.job.resources.clear()  # a pause releases those of the queue
    try:
        # In a task of its own, which an interrupt can cancel.
        return await _conclude(call, work if blocking else asyncio.ensure_future(work))
    finally:
        RUNNING.discard(execution)
        execution.end.close()
        call.routine.cancel_running()


async def _conclude(call: DurableCall, work: Awaitable[T]) -> T:
    try:
        value = await work
    except BaseException as error:
        if call.execution.job.is_aborted and not isinstance(error, (Exception, Interrupted)):
            raise
        if await _error_stands(call, error):
            raise
    else:
        if await _result_stands(call):
            streaming.show_result(call.execution, value)
            return value
    raise await _final_interrupt(call)


async def _result_stands(call: DurableCall) -> bool:
    """End an attempt whose handler has returned. Return whether the job succeeds."""
    execution = call.execution
    if execution.end.phase is Phase.OPEN and not execution.check:
        try:
            with call.store.lock:
                call.routine.results.write()  # its result depends on them
        except RunstateError as full:
            execution.end.stop(full)
    execution.has_left_calls = bool(call.routine.running)
    execution.end.note_handler_end("returned")
    await call.drain()
    job_waits.report_open(execution)
    if execution.conclude() is not None:
        return False
    if not execution.check and not execution.settings.is_hook:  # a hook rarely calls a model
        warn_of_idle_meters(call.store, execution.task_id)
    return True


async def _error_stands(call: DurableCall, error: BaseException) -> bool:
    """End an attempt whose handler has raised. Return whether it ends with that error."""
    execution = call.execution
    routine = call.routine
    how: HandlerEnd = "raised"
    if routine.state == "left" or isinstance(error, Interrupted):
        how = "interrupted"
    elif routine.state in RAISED and not ends_attempt(error):
        how = "failed"
    has_failed = how == "failed"
    if routine.pauses and not has_failed:
        early_errors.forget_restart(routine)
    unread = early_errors.find_unread(routine) if has_failed and not is_final(execution, error) else None
    execution.end.note_handler_end(how)
    await call.drain()
    job_waits.report_open(execution)
    if execution.conclude() is not None:
        return False
    # The handler's error is not recorded, so it needs a restart only if another version may follow.
    if unread is not None and next_try(execution) is not None:
        with suppress(Interrupted):
            await early_errors.restart_after(call, error, unread)
    if execution.end.interrupt is not None or after_error(routine, error):
        return False
    failed = failed_steps.find(call.store)
    await _note_failure(call, error)
    if not (ends_attempt(error) or execution.check):
        failed_steps.show(routine, error, failed)
    await call.flush()
    return True


async def end_without(handler: Routine) -> BaseException:
    """Return what an interrupted attempt ends with, although its code is still running."""
    job_waits.report_open(handler.execution)
    handler.execution.conclude()
    return await _final_interrupt(DurableCall(handler, blocking=False))


async def _final_interrupt(call: DurableCall) -> BaseException:
    execution = call.execution
    await call.flush()
    ending = execution.end.interrupt
    assert ending is not None
    if isinstance(ending, DivergedError) and (note := next_try(execution)) is not None:
        report_try(execution, note)
        with suppress(Interrupted):
            await call.append("note", note)
            ending = Restart("it tries another version")
    if isinstance(ending, Restart) and execution.check is None:
        ending = restarts.limit(call.store, execution.task_id, ending, execution.idle_restarts)
        await call.flush()
    return ending


async def _note_failure(call: DurableCall, error: BaseException) -> None:
    """Discard the tails. Warn if the attempt changed nothing, because the next one may then end the same way."""
    delivery = call.execution.job.delivery
    job_id = delivery.message["taskId"]
    is_failure = not ends_attempt(error)
    changed = is_failure and (await call.discard_tails() or bool(call.store.history.doubted_in(HANDLER)))
    if is_failure:
        with call.store.lock:  # a stall may have had another cause, so the next attempt withholds the errors again
            call.store.discard(call.store.history.records_with("keeps"))
    records = call.store.history.records_in(HANDLER)
    if changed or call.store.has_appended or not any(each.kind == "step" for each in records):
        return
    awaited = call.routine.replay.awaited
    replayed = (each for each in records if awaited is None or each.number < awaited.number)
    has_final_child = not follows_failed_job(error) and _has_handled_failed_job(records)
    is_typo = type(error) is NameError
    if (
        is_failure
        and not is_typo
        and (has_final_child or any(each.kind == "model" or each.failed for each in replayed))
    ):
        report(
            f"job {job_id} failed after it had only replayed its history. A response or an error that a step follows "
            f"is final. If one is the cause, find it with `runstate explain {job_id} --content`, and retry with "
            "--from-step, from the first step that the job has undone if there is one. If the handler's code is the "
            "cause, fix it and retry without that option."
        )
    elif isinstance(error, RetryLater):
        report_once(
            f"job {job_id} raised RetryLater after it had only replayed its history. A finished step returns the same "
            "result every time. To poll one, raise RetryLater inside it, or call it in a loop with "
            "`runstate.receive(topic, timeout=...)`.",
            ("replayed wait", delivery.queue_id),
        )


def _has_handled_failed_job(records: Sequence[Record]) -> bool:
    last_start = max(each.number for each in records if each.kind in STARTS)
    endings = (each.body["task"] for each in records if "task" in each.body and each.number < last_start)
    return any(task["state"] != "SUCCEEDED" for task in endings)
