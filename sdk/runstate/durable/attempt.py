"""One attempt at a durable job: run its handler from its first line, and end the attempt."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress

from runstate._core.runtime.reporting import report, report_once
from runstate._core.work.verdicts import RetryLater, follows_failed_job
from runstate.durable.engine.calls import DurableCall, Interrupted
from runstate.durable.engine.failures import (
    after_error,
    ends_attempt,
    find_unread,
    forget_restart,
    is_final,
    restart_after,
    verdict_on,
)
from runstate.durable.history.rules import HANDLER, STARTS, Record
from runstate.durable.history.store import Store
from runstate.durable.other_jobs import job_waits
from runstate.durable.state import restarts
from runstate.durable.state.attempt_end import HandlerEnd, Phase
from runstate.durable.state.identity import next_try, report_try
from runstate.durable.state.restarts import Restart
from runstate.durable.state.routines import RAISED, RUNNING, Execution, Routine
from runstate.durable.step import run_function
from runstate.errors import DivergedError, RunstateError, causes_of
from runstate.streams.job_streams import hash_text

IDLE_METERS: set[str] = set()  # the labels of those that instrument this process, until any meter sees a call


async def run_handler[T](execution: Execution, handler: Callable[[], Awaitable[T]], *, blocking: bool) -> T:
    """Run a handler from its first line. Return its result, or raise what the attempt ends with."""
    call = DurableCall(Routine(execution), blocking=blocking)
    work = run_function(call, handler)
    RUNNING.add(execution)
    execution.job.resources.clear()  # a pause releases those of the queue
    try:
        try:
            # In a task of its own, which an interrupt can cancel.
            value = await (work if blocking else asyncio.ensure_future(work))
        except BaseException as error:
            if execution.job.is_aborted and not isinstance(error, (Exception, Interrupted)):
                raise
            if await _error_stands(call, error):
                raise
        else:
            if await _result_stands(call):
                _show_result(execution, value)
                return value
        raise await _final_interrupt(call)
    finally:
        RUNNING.discard(execution)
        execution.end.close()
        call.routine.cancel_running()


# ------------------------------------------------------------------ the handler has returned


async def _result_stands(call: DurableCall) -> bool:
    """End an attempt whose handler has returned. Return whether the job succeeds."""
    execution = call.execution
    if execution.end.phase is Phase.OPEN and not execution.check:
        try:
            with call.store.lock:
                call.routine.results.write()  # its result depends on them
        except RunstateError as full:
            execution.end.stop(full)
        if call.store.keep_ms:
            with call.store.lock, suppress(RunstateError):  # only an offline replay needs them, so they fail no job
                call.routine.facts.write()
    execution.has_left_calls = bool(call.routine.running)
    execution.end.note_handler_end("returned")
    await call.drain()
    job_waits.report_open(execution)
    if execution.conclude() is not None:
        return False
    if not execution.check and not execution.settings.is_hook:  # a hook rarely calls a model
        _warn_of_idle_meters(call.store, execution.task_id)
    return True


def _warn_of_idle_meters(store: Store, job_id: str) -> None:
    """Warn if a job has succeeded although the meter that instruments its process has never seen a model call.

    That is the only sign of a call that no hook can see, such as one in a subprocess or over gRPC. A job that has
    waited for other jobs may have left its model calls to them.
    """
    if not IDLE_METERS:
        return
    with store.lock:
        history = store.history
        has_model_call = any(record.kind == "model" for record in history.records_with("key"))
        has_children = bool(history.records_with("child"))
    if has_model_call or has_children:
        return
    for label in sorted(IDLE_METERS):
        report(
            f"{label}: job {job_id} has succeeded, but no model call of this process has reached a meter. If "
            "the job calls a model in a subprocess, over gRPC or through a library with its own HTTP code, that is "
            "neither limited nor charged. Use meter.endpoint() or meter.call() for it."
        )
    IDLE_METERS.clear()


def _show_result(execution: Execution, result: object) -> None:
    """Show a handler's result if it is the withheld text of a response, which an earlier attempt may have received.

    No record names this part, so if the job does not succeed after all, its next attempt resets it.
    """
    store = execution.store
    if store.stream is None or execution.check or not isinstance(result, str):
        return
    digest = hash_text(result)
    with store.lock:
        calls = (each for each in store.history.records_with("withheldText") if each.body["withheldText"] == digest)
        if (call := next(calls, None)) is not None:
            step = next((each.name for each in store.history.records_with("key") if each.number == call.parent), "")
            store.stream.new_call(step, call.parent).add("model").set(result)


# ------------------------------------------------------------------ the handler has raised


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
        forget_restart(routine)
    unread = find_unread(routine) if has_failed and not is_final(execution, error) else None
    execution.end.note_handler_end(how)
    await call.drain()
    job_waits.report_open(execution)
    if execution.conclude() is not None:
        return False
    # The handler's error is not recorded, so it needs a restart only if another version may follow.
    if unread is not None and next_try(execution) is not None:
        with suppress(Interrupted):
            await restart_after(call, error, unread)
    if execution.end.interrupt is not None or after_error(routine, error):
        return False
    failed = _find_failed_steps(call.store)
    await _note_failure(call, error)
    if not (ends_attempt(error) or execution.check):
        _show_failed_steps(routine, error, failed)
    await call.flush()
    return True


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


def _find_failed_steps(store: Store) -> dict[Record, Record]:
    """Return the outcomes of the steps that have failed, by their starts."""
    with store.lock:
        starts = {each.number: each for each in store.history.records_with("key") if each.kind == "step"}
        return {starts[each.ends]: each for each in store.history.records_with("error") if each.ends in starts}


def _show_failed_steps(handler: Routine, error: BaseException, failed: Mapping[Record, Record]) -> None:
    """Show which steps have failed an attempt, although their errors are discarded so that they run again.

    This copies those of the `failed` outcomes that are gone. For a hook, it names the step that caused `error`.
    """
    execution = handler.execution
    store = execution.store
    with store.lock:
        for start, outcome in failed.items():
            # An outcome would withdraw the questions that the step's next run must find open.
            if store.history.outcome_of(start) is None and not any(store.history.open_waits(start)):
                store.append_for_readers(
                    "outcome", start.parent, outcome.body, start.name, ends=start.number, failed=True
                )
        if "hasHook" in execution.job.delivery.message and (name := _name_of_cause(handler, error)):
            store.append_for_readers("note", HANDLER, {}, name)


def _name_of_cause(handler: Routine, error: BaseException) -> str | None:
    names = {id(raised): outcome.name for raised, outcome in handler.errors}
    blamed = verdict_on(handler.execution, error).blamed
    causes = (blamed, *causes_of(error, implicit=True))
    return next((names[id(each)] for each in causes if id(each) in names), None)


# ------------------------------------------------------------------ the attempt is interrupted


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


class HoldUpWatch:
    """Notices code that has got an interrupt and does not end, such as a retry loop that catches every exception.

    It watches one attempt. Call `check` regularly.
    """

    def __init__(self, execution: Execution) -> None:
        self._execution = execution
        self._due_at: float | None = None  # by `Execution.now`, while only interrupted code is running

    def check(self) -> Routine | None:
        """Warn of a hold-up that has lasted `replay_timeout`. Return the handler if the attempt must end without it."""
        execution = self._execution
        handler = self._find_held_up()
        if handler is None:
            self._due_at = None
        elif self._due_at is None:
            self._due_at = execution.now() + execution.stall_seconds
        if self._due_at is None or execution.now() < self._due_at:
            return None
        self._due_at = math.inf
        # Ending it cuts off a slow clean-up, and leaves a thread running beside the replay.
        has_cause = execution.end.interrupt is not None or execution.end.has_pause
        must_end = (has_cause and execution.settings.pause_seconds is not None) or self._fails_anyway()
        remedy = "The job keeps its worker until it does. To end such attempts, set the queue's pause_after=."
        report(
            f"job {execution.task_id} was interrupted {execution.stall_seconds:g} s ago, but "
            "its code has not ended. A framework or a retry loop may have caught the interrupt, or may wait for the "
            f"interrupted call. {'The worker ends the attempt without it.' if must_end else remedy}"
        )
        return handler if must_end else None

    def _find_held_up(self) -> Routine | None:
        """Return the handler if an interrupted routine is running, and no step except those around it."""
        left = [routine for routine in list(self._execution.routines) if routine.state == "left"]
        if not left:
            return None
        *_, handler = left[0].lineage()
        steps = {each for routine in left for each in routine.lineage()} - {handler}
        return handler if len(handler.running) <= len(steps) else None

    def _fails_anyway(self) -> bool:
        error = self._execution.end.interrupt
        if error is None or (isinstance(error, DivergedError) and next_try(self._execution) is not None):
            return False
        return is_final(self._execution, error)


async def end_without(handler: Routine) -> BaseException:
    """Return what an interrupted attempt ends with, although its code is still running."""
    job_waits.report_open(handler.execution)
    handler.execution.conclude()
    return await _final_interrupt(DurableCall(handler, blocking=False))
