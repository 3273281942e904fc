"""Return a routine's records in their first order, and end an attempt whose replay is stuck.

An unexpected call does not fail the job at once. It may come from a parallel branch that left no record, while a slower
branch has yet to make the recorded call.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NoReturn

from runstate._core.runtime import clock
from runstate._core.runtime.reporting import report
from runstate._core.runtime.signals import AnyOf, Flag
from runstate._core.runtime.threads import in_a_loop
from runstate._core.transport.encoding import drop_none
from runstate._core.work.verdicts import DELAY_SECONDS_MAX
from runstate.durable.engine.calls import IDLE_SECONDS, DurableCall
from runstate.durable.history.divergence import (
    BLOCKED_LOOP,
    CANCELLED_BEFORE,
    CHANGED_QUESTION,
    HELD_PERMITS,
    NO_MODEL_CALL,
    describe,
    explain,
)
from runstate.durable.history.rules import STARTS, Record
from runstate.durable.state.attempt_end import Phase
from runstate.durable.state.builds import other_builds
from runstate.durable.state.restarts import Restart
from runstate.durable.state.routines import RAISED
from runstate.durable.state.upcast_waits import undo_polls
from runstate.errors import DivergedError, RunstateError

TIMEOUT_MARGIN_SECONDS = 1.0  # by which a caller's timeout may fire later than it did the first time
CERTAIN_STALL_SECONDS = 1.0  # replaces `stall_seconds` if the task or thread that made the awaited call is waiting

BRIEF_SECONDS = 1.0  # for which the order is kept if the history explains why it cannot be

NEEDS_OLD_CODE = (
    "restore it and retry the job, which keeps its answers. With RUNSTATE_BUILD, a job waits for its old code instead "
    'of failing: see "Deploying changes" in the manual'
)
STARTS_OVER = (
    "The queue's hook will undo the job's steps, so a retry starts over. If the job's code has changed, give each "
    'version its own RUNSTATE_BUILD, so that such jobs wait for their old code instead: see "Deploying changes" in the '
    'manual. Otherwise the job may depend on a value that no step returned: see "Replayable handlers" in the manual.'
)
NEEDS_OWN_BUILD = "give that code a RUNSTATE_BUILD of its own, and retry the job, which keeps its answers"

type Preparation = Callable[[Record], Awaitable[None]]


async def play(
    call: DurableCall,
    *records: Record | None,
    before_outcome: Preparation | None = None,
    on_outcome: Callable[[], None] = lambda: None,
) -> None:
    """Return each record in its turn. A cancelled caller's are skipped, or they would block the others.

    The outcome waits for its turn once `before_outcome` has returned. `on_outcome` runs before another thread's turn.
    """
    left = [record for record in records if record is not None]
    outcome = left[-1] if left and left[-1].kind not in STARTS else None
    try:
        while left:
            if left[0] is outcome and before_outcome is not None:
                await before_outcome(outcome)
            await take_turn(call, left[0])
            if left[0] is outcome:
                on_outcome()
            call.routine.note_returned(left.pop(0))
    except asyncio.CancelledError:
        if outcome is not None and call.gave_up_after is None and call.made is not None:
            note_unexpected_timeout(call, describe(call.made))
        raise
    finally:
        call.routine.note_returned(*left)
    if outcome is not None:
        await stop_at_last_result(call)


async def take_turn(call: DurableCall, record: Record) -> None:
    """Wait until a record may return to its caller. The caller then passes the turn on."""
    await wait_for_turn(call, record, own=record)
    if record.kind in STARTS:
        if not call.blocking:
            await asyncio.sleep(0)  # as a live call does, or parallel tasks would run in another order
        return
    if due_at := call.routine.give_ups.due_at(record):
        await _wait_until(call, due_at)
    if record.is_error:
        await _prepare_error(call, record)
    await call.hand_over()
    if record.failed:
        call.routine.note_error()


async def _prepare_error(call: DurableCall, error: Record) -> None:
    """A replayed error returns at once, so it can cancel other branches before they reach their recorded calls.

    A model call that it has cut off need not be made again. Work in a thread cannot be cut off, and gets time to begin.
    """
    routine = call.routine
    with call.store.lock:
        following = routine.replay.calls_after(error.number)
        for each in following:
            if each.kind == "model" and (each.body.get("aborted") or routine.give_ups.includes(each.body["key"])):
                routine.skip(each)
    if call.blocking and following and not following[0].body.get("own"):
        await _wait_until(call, clock.monotonic() + IDLE_SECONDS)


async def wait_for_turn(call: DurableCall, record: Record | None, *, own: Record | None = None) -> None:
    """Wait until the earlier records of the routine have been returned. For None, that is all of them.

    With a record of its `own`, the call overtakes them if the replay stands still.
    """
    execution = call.execution
    routine = call.routine
    since = None
    while True:
        with call.store.lock:
            if routine.replay.is_next(record):
                return
            # A step's next try makes the calls that its last one has left out.
            if execution.end.closed.is_set() or execution.job.has_ended or routine.state in RAISED:
                raise call.interrupt()
            awaited = routine.replay.awaited
            assert awaited is not None
            is_certain = call.is_own and bool(awaited.body.get("own"))
            stall = min(execution.stall_seconds, CERTAIN_STALL_SECONDS if is_certain else math.inf)
            now = execution.now()
            since = now if since is None else since
            idle = now - max(since, execution.progress_at)
            seconds = stall - idle
            if own is not None and not is_certain:
                if (patience := _patience(call, awaited)) > idle:
                    seconds = min(seconds, patience - idle, BRIEF_SECONDS)  # the next record may get less
                elif record is not None or _may_run_ahead(call):
                    _overtake(call, own, awaited)
                    return
            if idle >= stall:
                if not routine.running:  # or a step that has overtaken may yet free its permit
                    raise call.interrupt(_end_stuck_replay(call, awaited, is_certain=is_certain))
                since = now
            turn = routine.waiting.setdefault(record, Flag())
        await call.wait(AnyOf([turn, execution.end.closed]), max(seconds, IDLE_SECONDS / 2))


def note_unexpected_timeout(call: DurableCall, what: str) -> None:
    """Call this if a caller is cancelled that got its outcome in the first run. `gate` then lets it go no further."""
    routine = call.routine
    if call.has_given_up and not routine.line.is_reacting():
        routine.give_ups.unexpected = routine.give_ups.unexpected or what


async def outlast(call: DurableCall, seconds: float) -> None:
    """Withhold an outcome whose caller timed out after `seconds`, or the replay would take another branch."""
    await _wait_until(call, call.began_at + seconds + TIMEOUT_MARGIN_SECONDS)


async def restart_if_error_is_withheld(call: DurableCall) -> None:
    """Call this if a reader goes past the point where it has closed a stream. A withheld error may have closed it."""
    with call.store.lock:
        if call.routine.replay.doubted:
            raise call.interrupt(_keep_errors(call))


async def _wait_until(call: DurableCall, time: float) -> None:
    closed = call.execution.end.closed
    if (seconds := time - clock.monotonic()) > 0:
        call.execution.note_progress(seconds)
        await call.wait(closed, seconds)
        if closed.is_set():
            raise call.interrupt()


async def let_replays_finish(call: DurableCall) -> None:
    """Wait until other unfinished steps have replayed their records, unless they stall.

    Otherwise a step that sends reminders until this wait ends would stop before its last record, and diverge.
    """
    execution = call.execution
    while execution.is_replaying() and execution.now() < execution.progress_at + CERTAIN_STALL_SECONDS:
        await call.wait(execution.end.closed, IDLE_SECONDS / 10)
        if call.routine.phase >= Phase.CLOSED:
            return


# ------------------------------------------------------------------ overtaking
#
# Recorded calls go ahead in a replay that stands still.
#
# A call that waits for its turn may hold a limiter's permit, which the caller of an earlier record needs. A new call
# never overtakes, because it may be a changed one. Nor does one whose error is withheld. Overtaking as soon as a
# routine is idle would let any unrecorded sleep change a race. `wait_for_turn` holds the store's lock for these
# functions.


def open_start(call: DurableCall) -> Record | None:
    """Return the start of a step that may run ahead. A wait must not, or a diverged job would take its message."""
    start = call.start
    if start is None or start.kind != "step" or call.gave_up_after is not None or call.execution.check is not None:
        return None
    return start if call.store.history.outcome_of(start) is None else None


def _patience(call: DurableCall, awaited: Record) -> float:
    """Return the seconds without progress after which a call overtakes the awaited record."""
    replay = call.routine.replay
    if call.routine.results.gaps.exist:  # a wait without a record may be reading its job
        return math.inf
    if replay.is_unordered:
        return -math.inf
    is_explained = awaited.number in replay.overtaken or any(each.place < awaited.place for each in replay.doubted)
    return min(call.execution.stall_seconds / 2, BRIEF_SECONDS if is_explained else math.inf)


def _may_run_ahead(call: DurableCall) -> bool:
    """Code that may not fit the history must run no step, or the code that fits could no longer replay the job."""
    return not (other_builds(call.store) or call.store.history.version_trial(call.execution.task_id))


def _overtake(call: DurableCall, own: Record, awaited: Record) -> None:
    """Let a call go ahead with its own record, and all others that have one, until the order is restored."""
    routine = call.routine
    if not routine.replay.is_unordered:
        cause = explain(awaited, routine.unmatched, call.made)
        routine.stall_causes[awaited] = cause if call.gave_up_after is None else f"{cause} {CANCELLED_BEFORE}"
        routine.wake_all()
        if awaited.number not in routine.replay.overtaken:
            _record_overtaking(call, awaited)
    routine.replay.note_overtaking(own, awaited)
    call.execution.note_progress()


def _record_overtaking(call: DurableCall, awaited: Record) -> None:
    replay = call.routine.replay
    replay.overtaken.add(awaited.number)
    with suppress(RunstateError):  # a full history fails at its next call
        note = drop_none(overtaken=[awaited.number], build=call.store.history.build)
        call.store.append("note", call.routine.number, note)
    if not (replay.doubted or replay.to_discard_if_stuck()):  # no step depends on the order of a tail
        report(
            f"job {call.execution.task_id} has not repeated {describe(awaited)} yet, so it now gets its results in "
            "another order than the first time. If its branches share a limiter, take the permit inside the step."
        )


# ------------------------------------------------------------------ a stuck replay


def _end_stuck_replay(call: DurableCall, awaited: Record, *, is_certain: bool) -> Exception:
    """Return a restart that can get further, or an error that says why none can. Hold the store's lock."""
    routine = call.routine
    store = call.store
    if (ending := undo_polls(store, routine.numbers)) is not None:
        return ending
    if routine.replay.doubted:
        return _keep_errors(call)
    cause = routine.stall_causes.get(awaited) or explain(awaited, routine.unmatched, call.made)
    hints = _hints(call, is_certain=is_certain)
    if call.execution.check != "result" and (tail := routine.replay.to_discard_if_stuck()):
        store.discard_tails(tail)
        if store.history.notes_in(routine.number, "keeps"):
            with suppress(RunstateError):  # a full history fails at its next call
                store.append("note", routine.number, {"unrepeated": True})
        report(
            f"job {call.execution.task_id} restarts and pays again from {describe(tail[0])} on, because its handler "
            f"did not repeat that call. {' '.join([cause, *hints])}"
        )
        return Restart(f"it did not repeat {describe(tail[0])}")
    message = _divergence(call, awaited, " ".join([cause, *hints]), is_certain=is_certain)
    has_model_call = any(each.kind == "model" for each in store.history.records_with("key"))
    if not (has_model_call or cause == CHANGED_QUESTION):
        message += f" {NO_MODEL_CALL}"
    may_hold_permits = call.made is not None and not is_certain and call.execution.check is None
    return DivergedError(f"{message} {HELD_PERMITS}" if may_hold_permits else message)


def _keep_errors(call: DurableCall) -> Exception:
    """Return a restart whose pass gets errors that this one withholds. Hold the store's lock."""
    store = call.store
    doubted = call.routine.replay.doubted
    try:
        for each in doubted[:-1] or doubted:  # together they may hold all permits, so the last is tried alone
            store.append("note", call.routine.number, drop_none(keeps=[each.number], build=store.history.build))
    except RunstateError as full:
        return full
    return Restart("one of its later calls depends on an error that it has raised")


def _hints(call: DurableCall, *, is_certain: bool) -> list[str]:
    """Return sentences on what may keep another branch from making the recorded call."""
    hints = []
    if call.gave_up_after is not None:
        hints.append(CANCELLED_BEFORE)
    if call.blocking and in_a_loop() and not is_certain:
        hints.append(BLOCKED_LOOP)
    return hints


def _divergence(call: DurableCall, awaited: Record, cause: str, *, is_certain: bool) -> str:
    execution = call.execution
    then = call.routine.replay.next_start(awaited.number)
    within = "" if is_certain else f" within {execution.stall_seconds:g} s"
    after = "" if then is None else f", and {describe(then)} comes after it"
    problem = f"the handler did not repeat {describe(awaited)}{within}{after}. {cause}"
    if execution.check is not None:
        return problem
    if other_builds(call.store):
        return f"{problem} Another build has recorded the job."
    if execution.settings.has_undo:
        return f"{problem} {STARTS_OVER}"
    remedy = NEEDS_OLD_CODE if call.store.history.build is None else NEEDS_OWN_BUILD
    if execution.settings.version > 1:
        remedy = f"raise version=, keep the old code for `runstate.job_version() <= {call.store.version}`, and retry it"
    return (
        f"{problem} If the job's code has changed, {remedy}. "
        "Otherwise it may depend on a value that no step returned, such as the time, a tool's result or a "
        'session: see "Replayable handlers" in the manual. To repeat all work '
        f"from there, including side effects and approvals, run `runstate retry {execution.task_id} --from-step "
        f"{awaited.ends or awaited.number}`.{'' if is_certain else ' If it is only slow, raise replay_timeout=.'}"
    )


# ------------------------------------------------------------------ replay checks


async def stop_at_last_result(call: DurableCall) -> None:
    """The check of an unfinished job withholds a routine's last result, as the code after it may never have run."""
    if call.execution.check == "history" and call.routine.replay.awaited is None:
        await stop_checking(call)


async def stop_checking(call: DurableCall) -> NoReturn:
    """End a branch of a check that has nothing left to replay. Like a wait, it lets the others continue."""
    execution = call.execution
    if execution.check == "history":
        call.routine.pause("", clock.monotonic() + DELAY_SECONDS_MAX)
        raise call.interrupt()
    has_result = call.store.history.end_state in (None, "SUCCEEDED")
    if has_result and not call.blocking:  # the handler may have cancelled the call the first time, and will again
        await call.wait(execution.end.closed, execution.stall_seconds + (call.gave_up_after or 0))
    if execution.end.closed.is_set() or call.made is None:
        raise call.interrupt()
    raise call.interrupt(DivergedError(f"the handler comes to {describe(call.made)}, which has no recorded result."))
