"""Run a failed call again after its routine has raised the error, even if a parallel branch has started a step since.

That is safe only if no later call depends on the error, as an undo in an `except` block does. The next pass finds out:
it withholds the error. If it repeats all other records, none has needed it. If it is stuck, `stuck` keeps the error.
Hold the store's lock.
"""

from __future__ import annotations

from runstate._operations.consuming.verdicts import causes_of
from runstate._operations.durable.history.rules import HANDLER
from runstate._operations.durable.state.routines import Routine
from runstate._operations.durable.warnings.divergence import repair_advice


def doubt(routine: Routine, error: BaseException) -> None:
    """Note the failures that may be the cause of a routine's error."""
    store = routine.execution.store
    if not routine.has_branches:  # without branches, every later call depends on the error
        return
    causes = {id(each) for each in causes_of(error, implicit=False)}
    failures = [outcome for raised, outcome in routine.errors if id(raised) in causes]
    # A provider's client makes its own error of a response.
    if not failures and (call := store.history.uncured_failure(routine.number)) is not None:
        failures = [call]
    if numbers := sorted({each.number for each in failures} - store.history.listed_in(routine.number, "keeps")):
        store.append("note", routine.number, {"doubts": numbers})
    elif failures and routine.number == HANDLER:
        first = min(each.ends or each.number for each in failures)
        advice = repair_advice(routine.execution.task_id, first)
        routine.execution.job.remedy = f"This error is final, because a later call depends on it. {advice}"


def discard_doubted(routine: Routine) -> None:
    """Call this before a new call, when the replay has ended without those failures."""
    store = routine.execution.store
    while routine.replay.doubted:
        failure = routine.replay.doubted.pop()
        store.discard([failure])
        if failure.ends:
            store.discard_tails(store.history.to_discard(failure.ends))
