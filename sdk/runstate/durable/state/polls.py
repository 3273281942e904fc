"""Let a job that began in a plain queue poll another, by raising `RetryLater` after a step has followed a miss.

The next pass reads the job again, and a *late ending* takes the place of the miss. But the error may have had another
cause, and a recorded call may depend on the miss. So the miss stays, and counts again if the history does not fit the
ending. Hold the store's lock.
"""

from __future__ import annotations

from collections.abc import Iterable

from runstate.durable.history.rules import Record
from runstate.durable.history.store import Store
from runstate.durable.state.restarts import Restart
from runstate.errors import RunstateError


def begin(store: Store, routines: Iterable[int]) -> None:
    """Call this with a routine that has raised `RetryLater`, and those around it."""
    if not store.origin.may_poll or store.has_appended:
        return
    for routine in routines:
        misses = store.history.notes_in(routine, "misses")
        if misses and not _is_polling(store, routine) and any(_is_revocable(store, miss) for miss in misses):
            store.append("note", routine, {"polls": True})


def is_polled(store: Store, miss: Record) -> bool:
    """Return whether a wait that has missed its job reads it again."""
    return store.origin.may_poll and _is_polling(store, miss.parent) and _is_revocable(store, miss)


def undo(store: Store, routines: Iterable[int]) -> Exception | None:
    """Return to the misses whose late endings no record has followed. If there are any, return the attempt's end."""
    restart = None
    for routine in routines:
        endings = store.history.notes_in(routine, "late")
        if unfit := [each for each in endings if not store.history.has_advanced_since(each.number)]:
            store.discard(unfit)
            try:
                store.append("note", routine, {"polls": False})
            except RunstateError as full:
                return full
            restart = Restart("a late result did not fit its history")
    return restart


def _is_polling(store: Store, routine: int) -> bool:
    notes = store.history.notes_in(routine, "polls")
    return bool(notes) and notes[-1].body["polls"] and not store.history.has_advanced_since(notes[-1].number)


def _is_revocable(store: Store, miss: Record) -> bool:
    """A miss is final once a message has followed it, which may be an approval, or once `undo` has returned to it."""
    undone = [note.number for note in store.history.notes_in(miss.parent, "polls") if not note.body["polls"]]
    return miss.place > max([store.history.last_receipt(), *undone])
