"""Limit the restarts that the SDK decides itself. They use no attempt, so nothing else would end a loop of them.

The count is a note, because each delivery can go to another worker.
"""

from __future__ import annotations

from runstate._core.runtime.reporting import report
from runstate._core.work.verdicts import RetryLater
from runstate.durable.history.rules import HANDLER
from runstate.durable.history.store import Store
from runstate.errors import RunstateError

# Before each consecutive restart that has added nothing to the history. A correct job needs only the first few.
DELAYS_SECONDS = (0, 0, 0, 1, 2, 4)
LEFT_BEHIND = "a pause had left one of its branches behind"


class Restart(RetryLater):
    """Ends an attempt so that its job starts again. `reason` completes the sentence "The job restarts because"."""

    def __init__(self, reason: str, seconds: float = 0) -> None:
        super().__init__(seconds)
        self.reason = reason


def take_count(store: Store) -> int:
    """Return the number of idle restarts before this attempt. Its note is discarded, so any other ending resets it."""
    with store.lock:
        notes = store.history.notes_in(HANDLER, "idleRestarts")
        store.discard(notes)
    return max((note.body["idleRestarts"] for note in notes), default=0)


def limit(store: Store, job_id: str, restart: Restart, count: int) -> Exception:
    """Return what an attempt ends with in place of a restart, after `count` idle ones. The caller flushes the store."""
    with store.lock:
        if store.history.has_advanced_since(store.last_loaded):
            return restart
        problem = f"has restarted {count} times without adding to its history, most recently because {restart.reason}"
        remedy = f"Make its handler repeat the same calls at every replay. `runstate explain {job_id}` shows them."
        if count >= len(DELAYS_SECONDS):
            return RuntimeError(f"the job {problem}. {remedy}")
        try:
            store.append("note", HANDLER, {"idleRestarts": count + 1})
        except RunstateError as error:
            return error
    if DELAYS_SECONDS[count]:
        report(f"job {job_id} {problem}. It now backs off, and will soon use an attempt. {remedy}")
    return RetryLater(max(restart.seconds, DELAYS_SECONDS[count]))
