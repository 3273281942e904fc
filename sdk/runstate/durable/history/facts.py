"""What a routine keeps in notes, for which no replay waits: facts, the homes of calls, and embeddings."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import count, takewhile
from typing import Any

from runstate._core.identity.keys import hash_args
from runstate.durable.history.rules import HANDLER
from runstate.durable.history.store import Fields, Store

FORK_MARK = "@"
STEP_BYTES_MAX = 2 << 20  # of embeddings


class Facts:
    """Keeps what the calls of `once`, `emit`, `sleep` and `child` have returned, so that a replay gets the same.

    As steps, they would make a job diverge that reports its progress by the clock, block in the loop over a model's
    stream, and make the responses before them final.

    An instance serves one pass through a routine. Hold the store's lock to create it. Writes raise NonRetryableError.
    """

    def __init__(self, store: Store, routine: int) -> None:
        self._store = store
        self._routine = routine
        self._counts = Counter[str]()
        notes = store.history.notes_in(routine, "facts")
        self._recorded: dict[str, str] = {call: text for note in notes for call, text in note.body["facts"].items()}
        self._unwritten: dict[str, str] = {}
        self._homes: dict[str, _Homes] = {}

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

    def child_key(self, *identity: Any) -> str:
        """Like `key`, for a child run. A fork replays the original's key, and adds a mark to get a run of its own."""
        mark = f"{FORK_MARK}{hash_args([self._store.id])[:16]}" if self._store.inherited else ""
        return self.key("child", *identity) + mark

    def home(self, path: Sequence[str | None], *identity: Any) -> Sequence[str | None]:
        """Return the path of the child run in which a call belongs, given that of the caller's.

        A new home is recorded at once, because the call's effect outlasts an attempt that records nothing else.
        """
        digest = hash_args(identity)
        with self._store.lock:
            if digest not in self._homes:
                names = takewhile(self._recorded.__contains__, (f"{digest}@{number}" for number in count(1)))
                self._homes[digest] = _Homes(self._recorded[name] for name in names)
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


class _Homes:
    """Gives a call in a child run without a key the child that it had before: its *home*.

    Equal calls of `child` get their keys in the order of their arrival, so parallel branches can swap children in a
    replay. The cluster keeps `once` results, timers and the keys of jobs by run, so their work would then be repeated.

    An instance has the children of one kind in which a routine has made one call. Each is the JSON of its path.

    Attributes:
        known: Those of all passes.
    """

    def __init__(self, recorded: Iterable[str]) -> None:
        self.known = set(free := dict.fromkeys(recorded))
        self._free = free
        self._homes: dict[str, str] = {}  # by the child that the caller has in this pass
        self._callers: dict[str, str] = {}  # the reverse

    def assign(self, child: str) -> str:
        """Return the home of a child's call. No two children get the same, and each gets its own if it can."""
        if child not in self._homes:
            home = child if child in self._free else next(iter(self._free), child)
            while home in self._callers:  # whoever has taken it has left another
                home = self._callers[home]
            self._free.pop(home, None)
            self._homes[child], self._callers[home] = home, child
        return self._homes[child]


class Embeddings:
    """Keeps the embeddings of an unfinished step, because providers return slightly different vectors for one text.

    Recording all of them would fill the history. They matter only to a replay of the step, so they are written just
    before a nested step or wait, and discarded once the step has succeeded.

    Each successful response has the hash of its `request`, and its `content`. The class is thread-safe.
    """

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
