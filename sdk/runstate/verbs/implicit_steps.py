"""Send a job or a message. In a durable job that is a step, so a replay sends nothing again."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from runstate._operations.durable.calls import run_blocking
from runstate._operations.durable.flows import Step, run_step
from runstate._operations.durable.routines import ROUTINE, Routine
from runstate._runtime.loop import run_async, run_sync
from runstate.keys import hash_args

T = TypeVar("T")


@dataclass(frozen=True)
class Sending(Generic[T]):
    """A request whose result is JSON. Both functions run on the private loop.

    Attributes:
        name: The name of its step.
        identity: What says which of those steps are alike.
        request: Sends it, given the key by which the cluster recognizes a repeated step, or "".
        find: Given the recorded result, looks it up again, because an import has changed its IDs.
    """

    name: str
    identity: Any
    request: Callable[[str], Coroutine[Any, Any, T]]
    find: Callable[[Routine, T], Coroutine[Any, Any, T]] | None = None

    def send(self) -> T:
        """Make the request, or replay it."""
        routine = ROUTINE.get()
        return run_sync(self.request("")) if routine is None else run_blocking(self._run_step(routine, blocking=True))

    async def asend(self) -> T:
        """Async version of `send`."""
        routine = ROUTINE.get()
        return await (run_async(self.request("")) if routine is None else self._run_step(routine, blocking=False))

    async def _run_step(self, routine: Routine, *, blocking: bool) -> T:
        async def call(work: Coroutine[Any, Any, T]) -> T:
            return run_sync(work) if blocking else await run_async(work)

        find = self.find
        step = Step(
            self.name,
            hash_args([self.name, self.identity]),
            lambda key: call(self.request(hash_args([key]))),
            after_import=None if find is None else lambda recorded: call(find(routine, recorded)),
            sent_job=None if find is None else lambda sent: str(sent[0]),
        )
        result: T = await run_step(routine, step, blocking=blocking)
        return result
