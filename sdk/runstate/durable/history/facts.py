"""Keep what the calls of `once`, `emit`, `sleep` and `child` have returned, so that a replay gets the same.

These are notes, for which no replay waits. As steps, they would make a job diverge that reports its progress by the
clock, block in the loop over a model's stream, and make the responses before them final.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from itertools import count, takewhile
from typing import Any

from runstate._core.identity.keys import hash_args
from runstate.durable.history.homes import Homes
from runstate.durable.history.rules import HANDLER
from runstate.durable.history.store import Store


class Facts:
    """The facts of one pass through a routine. Hold the store's lock to create it. Writes raise NonRetryableError."""

    def __init__(self, store: Store, routine: int) -> None:
        self._store = store
        self._routine = routine
        self._counts = Counter[str]()
        notes = store.history.notes_in(routine, "facts")
        self._recorded: dict[str, str] = {call: text for note in notes for call, text in note.body["facts"].items()}
        self._unwritten: dict[str, str] = {}
        self._homes: dict[str, Homes] = {}

    def match(self, *identity: Any) -> tuple[str, str | None]:
        """Count a call. Return its name, and the JSON of its result if the history has one."""
        digest = hash_args(identity)
        with self._store.lock:
            self._counts[digest] += 1
            call = f"{digest}#{self._counts[digest]}"
        return call, self._recorded.get(call)

    def keep(self, call: str, result: Any) -> None:
        """Hold a result until the routine's next record. Before that, nothing that is recorded depends on it."""
        text = json.dumps(result)
        with self._store.lock:
            self._unwritten[call] = text

    def record(self, call: str, result: Any) -> None:
        """Record a result at once. A step without records only keeps it, because that step would run again in full."""
        text = json.dumps(result)
        with self._store.lock:
            if self._routine == HANDLER or self._store.history.has_calls(self._routine):
                self._store.append("note", self._routine, {"facts": {call: text}})
            else:
                self._unwritten[call] = text

    def key(self, *identity: Any) -> str:
        """Return a key that belongs to this call. Only a retry from an earlier step gives the call another."""
        call, text = self.match("key", *identity)
        if text is not None:
            return str(json.loads(text))
        if self._routine != HANDLER:  # such a retry gives the step a new number
            return hash_args([self._store.id, self._routine, call])
        key = hash_args([self._store.id, HANDLER, call, self._store.last_loaded])
        self.record(call, key)
        return key

    def home(self, path: Sequence[str | None], *identity: Any) -> Sequence[str | None]:
        """Return the path of the child run in which a call belongs, given that of the caller's.

        A new home is recorded at once, because the call's effect outlasts an attempt that records nothing else.
        """
        digest = hash_args(identity)
        with self._store.lock:
            if digest not in self._homes:
                names = takewhile(self._recorded.__contains__, (f"{digest}@{number}" for number in count(1)))
                self._homes[digest] = Homes(self._recorded[name] for name in names)
            homes = self._homes[digest]
            if (home := homes.assign(json.dumps(path))) not in homes.known:
                homes.known.add(home)
                fact = {f"{digest}@{len(homes.known)}": home}
                if self._store.is_half_full:
                    self._unwritten |= fact
                else:
                    self._store.append("note", self._routine, {"facts": fact})
        return list(json.loads(home))

    def write(self) -> None:
        """Call this before each record of the routine. Hold the store's lock."""
        if self._unwritten:
            self._store.append("note", self._routine, {"facts": self._unwritten})
            self._unwritten = {}
