"""Make the SDK's own requests so that a replay neither repeats them nor moves them to another run.

Sending a job or a message is a step for that. Other requests record their result as a fact.
"""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Generic, TypeVar
from weakref import WeakKeyDictionary

from runstate._core.identity.keys import hash_args
from runstate._core.runtime.loop import run_async, run_sync
from runstate._core.session.session import Space
from runstate._core.work.verdicts import classify
from runstate.durable.engine.calls import DurableCall, run_blocking
from runstate.durable.history.facts import Facts
from runstate.durable.history.rules import Record
from runstate.durable.history.store import Store
from runstate.durable.state.routines import ROUTINE, Routine
from runstate.durable.step import Step, run_step
from runstate.errors import ConflictError, NonRetryableError, NotFoundError, StoppedError, ValidationError
from runstate.runs.run import Run, run_info

MARKER_NAME = "replay marker"

T = TypeVar("T")

_notes_by_store: WeakKeyDictionary[Store, _Notes] = WeakKeyDictionary()


def current_facts() -> Facts | None:
    """Return the facts of the caller's routine, if it is in a durable job that records them."""
    routine = ROUTINE.get()
    return None if routine is None or routine.execution.store.origin.lacks_facts else routine.facts


async def unless_recorded(
    run: Run,
    identity: Sequence[Any],
    request: Callable[[], Coroutine[Any, Any, T]],
    *,
    blocking: bool,
    at_once: bool = False,
) -> T:
    """Make a request on the private loop, unless its result is a fact. `at_once` does not wait for the next record."""
    if (facts := current_facts()) is None:
        return await _run(request(), blocking=blocking)
    call, text = facts.match(run.path, *identity)
    if text is not None:
        recorded: T = json.loads(text)
        return recorded
    result = await _run(request(), blocking=blocking)
    (facts.record if at_once else facts.keep)(call, result)
    return result


def home_of(current: Run, *identity: Any) -> Run:
    """Return the run for a call. That is the current one, unless a replay has given its caller another child."""
    routine = ROUTINE.get()
    if routine is None or (kind := current.kind) == current.path:
        return current
    return current.at(routine.facts.home(current.path, kind, *identity))


@dataclass(frozen=True)
class _ImplicitStep(ABC, Generic[T]):
    """A request whose result is JSON.

    Attributes:
        name: The name of its step.
        identity: What says which of those steps are alike.
    """

    name: str
    identity: Any

    def send(self) -> T:
        """Make the request, or replay it."""
        routine = ROUTINE.get()
        return run_sync(self._request()) if routine is None else run_blocking(self._run_step(routine, blocking=True))

    async def asend(self) -> T:
        """Async version of `send`."""
        routine = ROUTINE.get()
        return await (run_async(self._request()) if routine is None else self._run_step(routine, blocking=False))

    async def _run_step(self, routine: Routine, *, blocking: bool) -> T:
        step = self._step(routine, hash_args([self.name, self.identity]), blocking=blocking)
        result: T = await run_step(routine, step, blocking=blocking)
        return result

    @abstractmethod
    def _request(self) -> Coroutine[Any, Any, T]:
        """Make the request outside a durable job."""

    @abstractmethod
    def _step(self, routine: Routine, identity: str, *, blocking: bool) -> Step:
        """Return the step that makes it."""


@dataclass(frozen=True)
class Sending(_ImplicitStep[T]):
    """A message to a job.

    Attributes:
        request: Sends it on the private loop, given the key by which the cluster recognizes a repeated step, or "".
        recipient: The ID with which the job's handle was made.
    """

    request: Callable[[str], Coroutine[Any, Any, T]]
    recipient: str

    def _request(self) -> Coroutine[Any, Any, T]:
        return self.request("")

    def _step(self, routine: Routine, identity: str, *, blocking: bool) -> Step:
        if not routine.execution.store.origin.omits_recipients:
            identity = hash_args([identity, routine.results.name_of(self.recipient)])
        return Step(self.name, identity, lambda key: _run(self.request(hash_args([key])), blocking=blocking))


@dataclass(frozen=True)
class JobSending(_ImplicitStep[T]):
    """A job. Both functions run on the private loop, and get the job's run first.

    Attributes:
        run: The caller's current run.
        request: As for a message.
        find: Given the recorded result, looks it up again, because an import has changed its IDs.
    """

    run: Run
    request: Callable[[Run, str], Coroutine[Any, Any, T]]
    find: Callable[[Run, T], Coroutine[Any, Any, T]]

    def _request(self) -> Coroutine[Any, Any, T]:
        return self.request(self.run, "")

    def _step(self, routine: Routine, identity: str, *, blocking: bool) -> Step:
        placement = place(routine, self.run, identity)

        async def send(key: str) -> T:
            return await placement.send(
                lambda run: _run(self.request(run, hash_args([key])), blocking=blocking), blocking=blocking
            )

        async def find(recorded: T) -> T:
            return await self.find(await placement.find(), recorded)

        return Step(
            self.name,
            identity,
            send,
            after_import=lambda recorded: _run(find(recorded), blocking=blocking),
            sent_job=lambda sent: str(sent[0]),
        )


async def _run(work: Coroutine[Any, Any, T], *, blocking: bool) -> T:
    return run_sync(work) if blocking else await run_async(work)


def place(routine: Routine, current: Run, identity: str) -> Placement:
    """Return the placement of a step. Call this just before the step, also if that will only be replayed."""
    if current.transient_id is None:
        return Placement(home_of(current, "send", identity))
    return _NotedPlacement(routine, current, current.transient_id, identity)


class Placement:
    """The run of one step's jobs. Unless the current run is transient, it is that run."""

    def __init__(self, current: Run) -> None:
        self._current = current

    async def send[T](self, work: Callable[[Run], Awaitable[T]], *, blocking: bool) -> T:
        """Call `work` with the run for its jobs. This is the body of the step."""
        return await work(self._current)

    async def find(self) -> Run:
        """Return the run in which to look for the jobs of a step that has ended. Runs on the private loop."""
        return self._current


class _NotedPlacement(Placement):
    """Keeps a `send` or `gather` in the transient run that it began in.

    A child run is *transient* if no history has its key: it was created outside the job, or the job's origin
    `lacks_facts`. It can be new at each replay, and so can its descendants. A step that sent its jobs to the current
    run would then send them again. So it first notes the run, and a replay uses that.

    An import changes the run's ID, but keeps keys. So the run also gets a *marker*: an empty child with a unique key.

    The note is in the step's routine. It has the run that the jobs are `sentIn`, the call that they are `sentBy`, and
    the key of the `marker`. A copy with `hasFailed` follows an error of the step.
    """

    def __init__(self, routine: Routine, current: Run, transient_id: str, identity: str) -> None:
        super().__init__(current)
        self._transient_id = transient_id
        self._store = store = routine.execution.store
        with store.lock:
            if store not in _notes_by_store:
                by_call = {note.body["sentBy"]: note for note in store.history.records_with("sentBy")}
                _notes_by_store[store] = _Notes(by_call)
            self._notes = _notes_by_store[store]
            counts = self._notes.counts.setdefault(routine, Counter())
            counts[identity] += 1
            self._call = f"{routine.number}/{identity}#{counts[identity]}"
            if (note := self._notes.by_call.get(self._call)) is not None:
                self._remember(note)

    async def send[T](self, work: Callable[[Run], Awaitable[T]], *, blocking: bool) -> T:
        routine = ROUTINE.get()
        assert routine is not None
        call = DurableCall(routine, blocking=blocking)
        with self._store.lock:
            own_notes = self._store.history.notes_in(routine.number, "sentIn")
            earlier = own_notes[-1] if own_notes else self._notes.by_run.get(self._transient_id)
        if own_notes and not own_notes[-1].body.get("hasFailed"):
            run = await self._resume(call, own_notes[-1])
            body = {**own_notes[-1].body, "sentIn": run.known_id}  # which an import has changed
        else:
            run, marker = await call.run(self._choose(earlier))
            body = {"sentIn": run.known_id, "sentBy": self._call, "marker": marker}
            await self._append(call, body)
        try:
            with run.monitor():
                return await work(run)
        except Exception as error:
            if classify(error).is_failure:
                await self._append(call, {**body, "hasFailed": True})
            raise

    async def find(self) -> Run:
        with self._store.lock:
            note = self._notes.by_call.get(self._call)
        found = None if note is None else await self._read(note)
        return self._current if found is None else self._enter(found)

    async def _resume(self, call: DurableCall, note: Record) -> Run:
        """Return the run of an unfinished step, even if it has ended. Otherwise each wake could renew its deadline."""
        if (found := await call.run(self._read(note))) is not None:
            return self._enter(found)
        lost = NonRetryableError(
            "failed to resume a send or gather: the child run of its jobs has been purged, or had ended before an "
            f"export. To send them again, run `runstate retry {call.execution.task_id} --from-step {note.parent}`."
        )
        raise call.interrupt(lost)

    async def _choose(self, earlier: Record | None) -> tuple[Run, str]:
        """Return the run for a step that is new or has failed, and its marker. Runs on the private loop.

        The run of an earlier note has the jobs that the step may share or rejoin. If that run has ended, the step could
        never succeed there, so it moves to the current one.
        """
        current = self._current
        if earlier is not None:
            if earlier.number not in self._store.imported and earlier.body["sentIn"] == current.known_id:
                return current, earlier.body["marker"]
            if (found := await self._read(earlier)) is not None and found["effective"] == "ACTIVE":
                return self._enter(found), earlier.body["marker"]
        run_id = (await current.info()).id
        marker = f"runstate:{hash_args([self._transient_id, run_id])}"
        # If the run can have no child, the marker's absence must not keep it from taking or returning a job.
        with suppress(ConflictError, StoppedError, ValidationError):
            await current.space.request("POST", "/scopes", {"name": MARKER_NAME, "parentId": run_id, "key": marker})
        return current, marker

    async def _read(self, note: Record) -> Mapping[str, Any] | None:
        """Return a note's run as the HTTP API does, or None if it no longer exists."""
        space = self._current.space
        run_id = note.body["sentIn"]
        if note.number in self._store.imported:  # the ID may now belong to an unrelated run
            marker = note.body["marker"]
            run_id = await space.session.cache.get((space.id, "marked run", marker), partial(_marked_id, space, marker))
        with suppress(NotFoundError):
            return None if run_id is None else (await space.request("GET", f"/scopes/{run_id}")).body
        return None

    def _enter(self, found: Mapping[str, Any]) -> Run:
        return Run.entered(self._current.space, run_info(found))

    async def _append(self, call: DurableCall, body: Mapping[str, Any]) -> None:
        note = await call.append("note", body)
        with self._store.lock:
            self._remember(note)

    def _remember(self, note: Record) -> None:
        self._notes.by_call[self._call] = note
        self._notes.by_run[self._transient_id] = note


@dataclass
class _Notes:
    """The latest notes that one attempt knows. Hold the store's lock.

    Attributes:
        by_call: By their field `sentBy`.
        by_run: By the `transient_id` under which this attempt has made or replayed their call.
        counts: How often each routine has made each call.
    """

    by_call: dict[str, Record]
    by_run: dict[str, Record] = field(default_factory=dict)
    counts: WeakKeyDictionary[Routine, Counter[str]] = field(default_factory=WeakKeyDictionary)


async def _marked_id(space: Space, marker: str) -> str | None:
    """Return the ID of the run that has a marker. A page can be empty although a later one is not."""
    query = {"key": marker}
    while True:
        page = (await space.request("GET", "/scopes", query=query)).body
        if page["scopes"]:
            return str(page["scopes"][0]["parentId"])
        if page["nextCursor"] is None:
            return None
        query["cursor"] = page["nextCursor"]
