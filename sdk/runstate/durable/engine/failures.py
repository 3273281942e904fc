"""Handle an *early error*: one that a routine raises before it is back where an earlier attempt left it.

The same code has passed that point before, so the cause is a short outage, a deploy or a deliberate check. If the error
became a step's outcome at once, a framework could catch it, and the job would succeed with its approval unread.
"""

from __future__ import annotations

from runstate._core.runtime.reporting import report
from runstate._core.work.deliveries import format_error
from runstate.durable.engine.calls import LOGGED_CHARACTERS, DurableCall
from runstate.durable.history import exceptions
from runstate.durable.history.content import shorten
from runstate.durable.history.rules import Record
from runstate.durable.state import builds
from runstate.durable.state.identity import next_try, report_try
from runstate.durable.state.restarts import Restart
from runstate.durable.state.routines import Routine
from runstate.durable.warnings.divergence import describe
from runstate.errors import DivergedError


def find_unread(routine: Routine) -> Record | None:
    """Return the first step or wait of an earlier attempt that a routine would leave behind if it failed now."""
    store = routine.execution.store
    with store.lock:
        records = store.history.records_in(routine.number)
        open_waits = (each for each in records if each.kind == "wait" and store.history.outcome_of(each) is None)
        unread = routine.replay.next_start(0) or next(open_waits, None)
    return unread if unread is not None and unread.number <= store.last_loaded else None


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
