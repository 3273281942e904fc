"""Return a routine's records in their first order, and end an attempt whose replay is stuck."""

from __future__ import annotations

import asyncio
import math
from typing import NoReturn

from runstate._core.runtime import clock
from runstate._core.runtime.signals import AnyOf, Flag
from runstate._core.work.verdicts import DELAY_SECONDS_MAX
from runstate.durable.engine import overtaking
from runstate.durable.engine.branches import IDLE_SECONDS
from runstate.durable.engine.calls import DurableCall
from runstate.durable.engine.stuck import end_stuck_replay
from runstate.durable.history.rules import STARTS, Record
from runstate.durable.state.attempt_end import Phase
from runstate.durable.state.routines import RAISED
from runstate.durable.warnings.divergence import describe
from runstate.errors import DivergedError

TIMEOUT_MARGIN_SECONDS = 1.0  # by which a caller's timeout may fire later than it did the first time
CERTAIN_STALL_SECONDS = 1.0  # replaces `stall_seconds` if the task or thread that made the awaited call is waiting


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
                if (patience := overtaking.patience(call, awaited)) > idle:
                    seconds = min(seconds, patience - idle, overtaking.BRIEF_SECONDS)  # the next record may get less
                elif record is not None or overtaking.may_run_ahead(call):
                    overtaking.overtake(call, own, awaited)
                    return
            if idle >= stall:
                if not routine.running:  # or a step that has overtaken may yet free its permit
                    raise call.interrupt(end_stuck_replay(call, awaited, is_certain=is_certain))
                since = now
            turn = routine.waiting.setdefault(record, Flag())
        await call.wait(AnyOf([turn, execution.end.closed]), max(seconds, IDLE_SECONDS / 2))


async def take_turn(call: DurableCall, record: Record) -> None:
    """Wait until a record may return to its caller. The caller then passes the turn on."""
    await wait_for_turn(call, record, own=record)
    if record.kind in STARTS:
        if not call.blocking:
            await asyncio.sleep(0)  # as a live call does, or parallel tasks would run in another order
        return
    if due_at := call.routine.give_ups.due_at(record):
        await _wait_until(call, due_at)
    await call.hand_over()
    if record.failed:
        call.routine.note_error()


async def play(call: DurableCall, *records: Record | None) -> None:
    """Return each record in its turn. A cancelled caller's are skipped, or they would block the others."""
    left = [record for record in records if record is not None]
    outcome = left[-1] if left and left[-1].kind not in STARTS else None
    try:
        while left:
            await take_turn(call, left[0])
            call.routine.note_returned(left.pop(0))
    except asyncio.CancelledError:
        if outcome is not None and call.gave_up_after is None and call.made is not None:
            note_unexpected_timeout(call, describe(call.made))
        raise
    finally:
        call.routine.note_returned(*left)
    if outcome is not None:
        await stop_at_last_result(call)


def note_unexpected_timeout(call: DurableCall, what: str) -> None:
    """Call this if a caller is cancelled that got its outcome in the first run. `gate` then lets it go no further."""
    routine = call.routine
    if call.has_given_up and not routine.line.is_reacting():
        routine.give_ups.unexpected = routine.give_ups.unexpected or what


async def outlast(call: DurableCall, seconds: float) -> None:
    """Withhold an outcome whose caller timed out after `seconds`, or the replay would take another branch."""
    await _wait_until(call, call.began_at + seconds + TIMEOUT_MARGIN_SECONDS)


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
    if not call.blocking:  # a call that was cancelled the first time has no record, and is cancelled again
        await call.wait(execution.end.closed, execution.stall_seconds)
    if execution.end.closed.is_set() or call.made is None:
        raise call.interrupt()
    raise call.interrupt(DivergedError(f"the handler comes to {describe(call.made)}, which has no record."))
