"""Run a failed call again after its routine has raised the error, even if a parallel branch has started a step since.

That is safe only if no later call depends on the error, as an undo in an `except` block does. The next pass finds out:
it withholds the error. If it repeats all other records, none has needed it. If it is stuck, `stuck` keeps the error.
Hold the store's lock.
"""

from __future__ import annotations

from contextlib import suppress

from runstate._core.work.verdicts import follows_failed_job
from runstate.durable.history.rules import HANDLER, Record
from runstate.durable.state.routines import Routine
from runstate.durable.warnings.divergence import ONE_PERMIT, repair_advice
from runstate.errors import NonRetryableError, causes_of


def find_causes(routine: Routine, error: BaseException) -> list[Record]:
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


def doubt(routine: Routine, failures: list[Record]) -> None:
    """Note the failures that a routine has raised. Without branches, every later call depends on them."""
    store = routine.execution.store
    numbers = sorted({each.number for each in failures})
    are_kept = store.history.listed_in(routine.number, "keeps").issuperset(numbers)
    # Only the error that was raised last is withheld alone, so another one may have been kept without need.
    is_final = are_kept and numbers[-1:] == store.history.raised_in(routine.number)[-1:]
    if numbers and routine.has_branches and not is_final:
        store.append("note", routine.number, {"doubts": numbers})
    elif failures and routine.number == HANDLER:
        first = min(each.ends or each.number for each in failures)
        advice = repair_advice(routine.execution.task_id, first)
        hint = f" {ONE_PERMIT}" if routine.has_branches else ""
        routine.execution.job.remedy = f"This error is final, because a later call depends on it. {advice}{hint}"


def are_left_over(routine: Routine, failures: list[Record]) -> bool:
    """Return whether a routine that has failed before has made progress, and has raised only errors from back then.

    A handler that collects errors may raise one at a time. Each would otherwise use an attempt for the same outage.
    """
    history = routine.execution.store.history
    new = [each for each in history.records_in(routine.number) if each.number > routine.replay.newest]
    has_advanced = any(each.kind != "note" for each in new) and not any(each.failed for each in new)
    return has_advanced and bool(failures and history.notes_in(routine.number, "doubts"))


def release_last_kept(routine: Routine) -> None:
    """Let the next pass withhold the error that `stuck` has kept last, now that another one is gone."""
    store = routine.execution.store
    store.discard(store.history.notes_in(routine.number, "keeps")[-1:])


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
