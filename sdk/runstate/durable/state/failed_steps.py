"""Show which steps have failed an attempt, although their errors are discarded so that they run again."""

from __future__ import annotations

from collections.abc import Mapping

from runstate._core.work.verdicts import classify
from runstate.durable.history.rules import HANDLER, Record
from runstate.durable.history.store import Store
from runstate.durable.state.routines import Routine
from runstate.errors import causes_of


def find(store: Store) -> dict[Record, Record]:
    """Return the outcomes of the steps that have failed, by their starts."""
    with store.lock:
        starts = {each.number: each for each in store.history.records_with("key") if each.kind == "step"}
        return {starts[each.ends]: each for each in store.history.records_with("error") if each.ends in starts}


def show(handler: Routine, error: BaseException, failed: Mapping[Record, Record]) -> None:
    """Copy those of the `failed` outcomes that have been discarded. For a hook, name the step that caused `error`."""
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
    blamed = classify(error, non_retryable=handler.execution.settings.non_retryable).blamed
    causes = (blamed, *causes_of(error, implicit=True))
    return next((names[id(each)] for each in causes if id(each) in names), None)
