"""The gate that every new step, try, wait, question and model call passes.

A call counts as running from the gate until its outcome is written, so an attempt that ends waits for it. Otherwise a
sibling's error could discard the reply that the call depends on, or the work could run without being recorded.
"""

from __future__ import annotations

import asyncio
import copy
import sys
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from runstate._core.runtime.reporting import report, report_once
from runstate._core.runtime.signals import AnyOf
from runstate._core.work.job_context import confirm_attempt
from runstate._core.work.verdicts import RetryLater
from runstate.durable.engine import failures, turns
from runstate.durable.engine.calls import DurableCall, let_error_spread
from runstate.durable.engine.queue_slots import QUEUE_SLOTS
from runstate.durable.history.divergence import describe
from runstate.durable.history.rules import HANDLER
from runstate.durable.state.attempt_end import Phase
from runstate.durable.state.restarts import LEFT_BEHIND, Restart
from runstate.durable.state.routines import RAISED
from runstate.errors import RunstateError

UNREAD_SECONDS = 3.0  # for which a stream that nobody reads may hold up a step without a warning


async def enter(call: DurableCall) -> AbstractContextManager[None]:
    """Wait until the replay has ended, or needs the step to run. Return the block for the call's work.

    Use it as `with await gate.enter(call):`. A check enters only a step that has records, and an offline replay none.
    """
    execution = call.execution
    await turns.wait_for_turn(call, None, own=turns.open_start(call))
    if execution.check is not None and not _has_records_to_check(call):
        await turns.stop_checking(call)
    for slot in QUEUE_SLOTS.get():
        await call.wait(AnyOf([slot.request(), execution.end.closed]))
        slot.raise_if_refused()
    if not _is_model_call(call):  # or a crash could lose the reply that asked for the work
        await _wait_for_responses(call)
    if not call.is_own or call.routine.unwritten_errors:  # its own task may be handling a written one
        await let_error_spread(call)
    await _confirm(call)
    return _admitted(call)


def _has_records_to_check(call: DurableCall) -> bool:
    history = call.store.history
    return call.start is not None and history.has_calls(call.start.number) and not history.end_state


async def live_in_task[T](call: DurableCall, work: Callable[[], Coroutine[Any, Any, T]], *, outlives_caller: bool) -> T:
    """Run a step or a model call once it may start. If an interrupt may have cancelled its caller, it finishes."""
    with await enter(call):
        if call.blocking:
            return await work()
        task = asyncio.ensure_future(work())
        call.routine.track_task(task)
        if outlives_caller:
            call.execution.step_tasks.add(task)
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        if not (outlives_caller or call.routine.phase >= Phase.INTERRUPTED):
            task.cancel()
        raise
    return task.result()


async def admit_next_try(call: DurableCall) -> None:
    """Wait until a step, which still counts as running, may start another try."""
    await _confirm(call)
    # The step is a call in progress, so it may finish although the step around it has raised.
    if call.execution.end.closed.is_set() or call.execution.job.has_ended or call.routine.phase is Phase.UNWINDING:
        _warn_if_left_behind(call)
        raise call.interrupt()
    _check_attempt(call)


@contextmanager
def running(call: DurableCall) -> Iterator[None]:
    """Count a call that has passed the gate as running."""
    ended = call.routine.track(None if call.blocking else asyncio.current_task())
    try:
        yield
    finally:
        ended.set()


@contextmanager
def _admitted(call: DurableCall) -> Iterator[None]:
    with running(call):
        _admit(call)
        yield


async def _confirm(call: DurableCall) -> None:
    """Another worker may have the job if its lease has expired. Not every call begins with a write that finds out."""
    if call.execution.job.delivery.lease.is_in_grace:
        await call.request(confirm_attempt())


def _admit(call: DurableCall) -> None:
    """The call already counts as running, so no other thread can end the attempt between this check and its work."""
    routine = call.routine
    refuse_if_ended(call)
    assert call.made is not None
    if call.execution.is_outlived and call.made.kind in ("step", "model"):
        return  # background work, which has found its routine just before the handler returned
    if routine.phase >= Phase.CLOSED:
        _warn_if_left_behind(call)
        raise call.interrupt()
    _check_attempt(call)
    with call.store.lock:
        failures.discard_doubted(routine)
        routine.give_ups.withdraw_waits()
    if not _is_model_call(call):
        routine.prepare_start()


def _check_attempt(call: DurableCall) -> None:
    raise_if_timed_out_in_replay(call)
    raise_if_cut_short_by_cap(call)
    if call.execution.stopping.is_set():
        raise call.interrupt(RetryLater(0))
    try:
        with call.store.lock:
            call.store.require_room()
    except RunstateError as error:
        raise call.interrupt(error) from None


def refuse_if_ended(call: DurableCall) -> None:
    """Stop a branch that has outlived its step. If the step has returned, only the branch's waits are refused."""
    routine = call.routine
    assert call.made is not None
    is_wait = call.made.kind in ("wait", "question")
    if routine.number == HANDLER or not (routine.state in RAISED or (is_wait and routine.is_orphaned)):
        return
    if call.start is None and all(each.state != "raised" for each in routine.lineage()):  # or a next try makes it
        report_once(
            f"job {call.execution.task_id} has stopped a branch before {describe(call.made)}, because the step that "
            "had started the branch has ended or lost its caller. To let all branches finish, await them in that step.",
            ("leftover branch", call.execution.job.delivery.queue_id),
        )
    raise call.interrupt()


def raise_if_timed_out_in_replay(call: DurableCall) -> None:
    """Let a routine go no further on a path that its first run has not taken."""
    if (what := call.routine.give_ups.unexpected) is not None:
        problem = (
            f"the handler has given up on {what} during a replay, although its first run got the outcome in time. "
            "A replay can only imitate your own timers. To be certain, decide a timeout inside a step."
        )
        raise call.interrupt(RuntimeError(problem))


def raise_if_cut_short_by_cap(call: DurableCall) -> None:
    """With `fail_at_cap`, record nothing more of a routine that has caught the refusal of a spent budget.

    A replay would not meet the refusal again, so the job would succeed with what the routine had made of it.
    """
    if call.execution.job.fails_at_cap and (cap := call.routine.refusals.cap) is not None:
        raise call.interrupt(copy.copy(cap)) from None


def _is_model_call(call: DurableCall) -> bool:
    return call.made is not None and call.made.kind == "model"


async def _wait_for_responses(call: DurableCall) -> None:
    for ended, is_unread in call.routine.responses.copy().items():
        while call.awaitable([ended]) and not ended.is_set():
            await call.wait(ended, UNREAD_SECONDS)
            if not ended.is_set() and is_unread():
                report_once(
                    f"job {call.execution.task_id} cannot start a step or a wait until a model's stream has ended, "
                    "and nothing reads that stream meanwhile. Read it to its end or close it first, and call no "
                    "step or `receive` inside its loop.",
                    ("unread stream", call.execution.job.delivery.queue_id),
                )


def _warn_if_left_behind(call: DurableCall) -> None:
    """Report a call that is refused only because it came too late after a wait.

    Clean-up code stays quiet, and so does a framework that has swallowed the interrupt and calls the model again.
    """
    execution = call.execution
    routine = call.routine
    made = call.made
    if made is None or not execution.end.is_pausing:
        return
    if routine.state == "left":
        is_late = made.kind != "model" and sys.exc_info()[1] is None
    else:
        is_late = routine.phase is Phase.UNWINDING or execution.is_overdue
    if is_late and execution.end.restarts_for_late_calls(has_appended=call.store.has_appended):
        execution.end.note_restart(Restart(LEFT_BEHIND))
    elif is_late and any(each.topics for each in routine.lineage()):  # a pause for jobs wakes by itself
        report(
            f"job {execution.task_id} pauses for a message, so its parallel call of "
            f"{made.name!r} starts only at its next wake. After a wait, other branches continue only while they "
            f"run steps, model calls or `once`, and for {execution.stall_seconds:g} s. Make each tool a step, "
            "give each a thread or make it async, or raise replay_timeout=."
        )
