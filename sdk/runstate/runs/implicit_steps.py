"""Make the SDK's own requests so that a replay does not repeat them. Sending a job or a message is a step for that."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from runstate._core.identity.keys import hash_args
from runstate._core.runtime.loop import run_async, run_sync
from runstate.durable.engine.calls import run_blocking
from runstate.durable.flows import Step, run_step
from runstate.durable.history.facts import Facts
from runstate.durable.state.routines import ROUTINE, Routine
from runstate.runs.placement import place
from runstate.runs.run import Run

T = TypeVar("T")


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


async def _run(work: Coroutine[Any, Any, T], *, blocking: bool) -> T:
    return run_sync(work) if blocking else await run_async(work)
