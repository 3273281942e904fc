"""Queues: work that is handed to other processes. One definition serves both sides.

    @runstate.queue("review", concurrency=4)
    def review(document: str) -> dict: ...

    review("a.txt")       # in a producer: somebody does it, and this is what came of it
    runstate.serve()      # in a worker

The same input in the same run is one job with one result, whoever sends it and however often. Job keys, mailboxes and
payloads are those of every other client, so that producers and workers need not be of one kind.
"""

from __future__ import annotations

import functools
import sys
import warnings
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar, overload

from runstate._operations.lease_guard import is_async
from runstate._operations.lookup import get_by_name
from runstate._runtime.definitions import define
from runstate._runtime.loop import run_async, run_sync
from runstate._runtime.sync_bridge import in_a_loop, run_coroutine
from runstate._transport.retrying import drop_none
from runstate.keys import check_name, work_key
from runstate.units import Duration
from runstate.verbs.gather import Group, Need, Progress, run_gather
from runstate.verbs.jobs import Address, Job
from runstate.verbs.requirements import JobRequirements
from runstate.verbs.runs import Run
from runstate.verbs.wrapper import check_function

I = TypeVar("I")  # noqa: E741  the input of a job
R = TypeVar("R")


@dataclass(frozen=True)
class Settings:
    """Of a queue, complete and checked. attempts: None when this definition leaves them to others."""

    requirements: JobRequirements
    attempts: int | None
    lease_seconds: int
    concurrency: int
    key: Callable[[Any], str] | None


class Queue(Generic[I, R]):
    """A queue as its producers see it: jobs of this input, with this result."""

    def __init__(self, run: Run, name: str, settings: Settings, handler: Callable[[I], Any] | None = None) -> None:
        """handler: does a job, where the queue is served. Raises ConfigError."""
        self.name = check_name(name, "queue")
        self.run = run
        self.settings = settings
        self.handler = handler
        if handler is not None:
            functools.update_wrapper(self, handler, updated=())

    def __call__(self, input: I) -> Any:
        """Send a job and wait for its result: blocking in plain code, to be awaited where an event loop runs."""
        return self.acall(input) if in_a_loop() else self.send(input).result()

    async def acall(self, input: I) -> R:
        """Send a job and wait for its result. Raises what `asend` and `Job.aresult` raise.

        Cancelled, it leaves the job as it is, since others may wait for it too.
        """
        return await (await self.asend(input)).aresult()

    def send(self, input: I) -> Job[R]:
        """Send a job, and do not wait for it. input: JSON, at most 64 KiB.

        Raises ResultTooLargeError for more than that, and StoppedError when the run has ended. While the queue is full
        it waits, for as long as a call of the client may take.
        """
        with self.run.monitor():
            return Job(self.run.space, run_sync(self._submit(self.task(input))))

    async def asend(self, input: I) -> Job[R]:
        """As `send`."""
        with self.run.monitor():
            return Job(self.run.space, await run_async(self._submit(self.task(input))))

    def gather(
        self,
        inputs: Iterable[I],
        *,
        need: Need = "all",
        accept: Callable[[R, I], object] | None = None,
        timeout: Duration | None = None,
        progress: Progress = None,
    ) -> list[R]:
        """Send many jobs, wait until enough of them have a result, and cancel the others.

        need: how many results, or "all": whatever there is when all have ended, without those that failed.
        accept: says of a result and its input whether it counts; may be a coroutine function.
        timeout: for how long; by default without end. progress: is told how many have ended, and of how many; True
        shows a bar on a terminal.

        Returns the results in the order of the inputs. An input that comes twice is one job, and its result comes
        twice. Raises TaskFailedError when so many results cannot come any more, and TimeoutError.
        """
        return run_coroutine(self.agather(inputs, need=need, accept=accept, timeout=timeout, progress=progress))

    async def agather(
        self,
        inputs: Iterable[I],
        *,
        need: Need = "all",
        accept: Callable[[R, I], object] | None = None,
        timeout: Duration | None = None,
        progress: Progress = None,
    ) -> list[R]:
        """As `gather`."""
        tasks = [self.task(input) for input in inputs]
        judged = need != "all" or accept is not None or bool(progress)
        group = Group(self.run.space, self.address, judged=judged)
        with self.run.monitor():
            return await run_gather(group, tasks, need, accept, timeout, progress) if tasks else []

    # ------------------------------------------------------------------ what the other files of queues use

    def task(self, input: I) -> dict[str, Any]:
        """What is sent of a job wherever it is sent. Raises ConfigError for an input that needs a `key`."""
        served = self.run.space.session.served.get((self.run, self.name), self)
        if self.handler is not None and served.handler is not self.handler:
            _warn_if_different(self.name, self.handler, served.handler)
        return {"taskKey": work_key(self.name, [input], self.settings.key), "input": input}

    async def address(self) -> Address:
        """On the private loop. Who does the jobs declares what they need; who sends them says it of each."""
        run, space = await self.run.join(), self.run.space
        needs = drop_none(requirements=await self.settings.requirements.to_wire(space))
        declared = drop_none(maxAttempts=self.settings.attempts, **(needs if self.handler is not None else {}))
        return Address(run.id, (await get_by_name(space, "mailboxes", self.name, declared))["id"], needs)

    async def _submit(self, task: dict[str, Any]) -> str:
        address = await self.address()
        body = {"scopeId": address.scope_id, "mailboxId": address.mailbox_id, **task, **address.requirements}
        return str((await self.run.space.request_with_backoff("POST", "/tasks", body)).body["taskId"])

    def __reduce__(self) -> str | tuple[Any, ...]:
        """One that stands in the place of its handler is found there again, as a function is."""
        name = getattr(self, "__name__", "")
        if getattr(sys.modules.get(self.__module__), name, None) is self:
            return str(name)
        return type(self), (self.run, self.name, self.settings, self.handler)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"


class BlockingQueue(Queue[I, R]):
    """A queue whose handler is a plain function. Calling it blocks, as calling the function does."""

    def __call__(self, input: I) -> R:
        """Send a job and wait for its result."""
        return self.send(input).result()


class AsyncQueue(Queue[I, R]):
    """A queue whose handler is a coroutine function. Calling it gives something to await, as the function does."""

    async def __call__(self, input: I) -> R:
        """Send a job and wait for its result."""
        return await self.acall(input)


class OpenQueue(Queue[Any, Any]):
    """A queue without a handler: for producers, and a decorator that gives it one."""

    @overload
    def __call__(self, input: Callable[[I], Coroutine[Any, Any, R]]) -> AsyncQueue[I, R]: ...  # type: ignore[overload-overlap]

    @overload
    def __call__(self, input: Callable[[I], R]) -> BlockingQueue[I, R]: ...

    @overload
    def __call__(self, input: Any) -> Any: ...

    def __call__(self, input: Any) -> Any:
        """Of a function: the queue with it as its handler. Of anything else: as `Queue.__call__`."""
        return with_handler(self, input) if callable(input) else super().__call__(input)


def with_handler(queue: Queue[Any, Any], handler: Callable[[Any], Any]) -> Queue[Any, Any]:
    """The queue with a handler, to be found by those who serve."""
    check_function(handler, "queue")
    kind: type[Queue[Any, Any]] = AsyncQueue if is_async(handler) else BlockingQueue
    made = kind(queue.run, queue.name, queue.settings, handler)
    queue.run.space.session.served[queue.run, queue.name] = made
    return made


def _warn_if_different(name: str, earlier: Callable[[Any], Any], handler: Callable[[Any], Any]) -> None:
    """Warn that a job is sent through a replaced handler, unless that was only defined again, as in a notebook."""
    old, new = define(earlier), define(handler)
    if (old.name, old.directory) != (new.name, new.directory) or (old.code == new.code and old.state != new.state):
        warnings.warn(
            f"queue {name!r}: a job for {old.name} may get the result of {new.name}, a different handler of the same "
            "queue. Give each its own queue name.",
            stacklevel=4,
        )
