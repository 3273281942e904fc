"""Keep the embeddings of an unfinished step, because providers return slightly different vectors for the same text.

Recording all of them would fill the history. They matter only to a replay of the step, so they are written just before
a nested step or wait, and discarded once the step has succeeded. They are notes, for which no replay waits.
"""

from __future__ import annotations

from runstate.durable.history.store import Fields, Store

STEP_BYTES_MAX = 2 << 20


class Embeddings:
    """The successful responses of one step. Each has the hash of its `request`, and its `content`. Thread-safe."""

    def __init__(self, store: Store, step: int) -> None:
        self._store = store
        self._step = step
        with store.lock:
            notes = store.history.notes_in(step, "embeddings")
        self._recorded: list[Fields] = [each for note in notes for each in note.body["embeddings"]]
        self._unwritten: list[Fields] = []
        self._bytes = sum(len(each["content"]) for each in self._recorded)

    def take(self, request: str) -> Fields | None:
        """Return the next recorded response to a request, or None."""
        with self._store.lock:
            response = next((each for each in self._recorded if each["request"] == request), None)
            if response is not None:
                self._recorded.remove(response)
        return response

    def keep(self, response: Fields) -> None:
        """Hold a live response in memory, unless it exceeds the step's limit."""
        with self._store.lock:
            if self._bytes + len(response["content"]) <= STEP_BYTES_MAX:
                self._bytes += len(response["content"])
                self._unwritten.append(response)

    def write(self) -> None:
        """Record the held responses. The next record is written after them, so the caller need not wait."""
        with self._store.lock:
            if self._unwritten and not self._store.is_half_full:
                self._store.append("note", self._step, {"embeddings": self._unwritten})
                self._unwritten = []

    def discard(self) -> None:
        """Free their room in the history."""
        with self._store.lock:
            if notes := self._store.history.notes_in(self._step, "embeddings"):
                self._store.discard(notes)
