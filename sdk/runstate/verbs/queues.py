"""Job queues. One definition serves both producers and workers.

The same input in the same run is one job with one result, however many producers send it. Keys, queue names and
payloads use the same format as other runstate clients, so producers and workers can use different SDKs.

Example:
    @runstate.queue("review", concurrency=4)
    def review(document: str) -> dict: ...

    review("a.txt")   # in a producer: sends a job and returns its result
    runstate.serve()  # in a worker
"""

from __future__ import annotations

import functools
import sys
import warnings
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar, overload

from runstate._operations.lease_guard import is_async
from runstate._runtime.definitions import define
from runstate._runtime.loop import run_async, run_sync
from runstate._runtime.sync_bridge import in_a_loop, run_coroutine
from runstate._transport.retrying import drop_none
from runstate.keys import check_name, work_key
from runstate.units import Duration
from runstate.verbs.declarations import declare
from runstate.verbs.gather import Group, Need, Progress, run_gather
from runstate.verbs.jobs import Address, Job
from runstate.verbs.requirements import JobRequirements
from runstate.verbs.runs import Run
from runstate.verbs.wrapper import check_function

I = TypeVar("I")  # noqa: E741  the input of a job
R = TypeVar("R")


@dataclass(frozen=True)
class Settings:
    """The validated settings of a queue. `attempts` is None if this definition does not declare it."""

    requirements: JobRequirements
    attempts: int | None
    lease_seconds: int
    concurrency: int
    key: Callable[[Any], str] | None


class Queue(Generic[I, R]):
    """A job queue, returned by `runstate.queue`.

    Calling the queue with an input sends a job and waits for its result. The call blocks if the handler is synchronous,
    and returns an awaitable if the handler is async. Without a handler, it returns an awaitable only inside a running
    event loop.

    Attributes:
        name: The queue's name.
        handler: The undecorated function, or `None` for a queue that only sends jobs.
    """

    def __init__(self, run: Run, name: str, settings: Settings, handler: Callable[[I], Any] | None = None) -> None:
        """Raise ConfigError if the name is invalid."""
        self.name = check_name(name, "queue")
        self.run = run
        self.settings = settings
        self.handler = handler
        if handler is not None:
            functools.update_wrapper(self, handler, updated=())

    def __call__(self, input: I) -> Any:
        """Send a job and wait for its result. Inside a running event loop, this returns an awaitable."""
        return self.acall(input) if in_a_loop() else self.send(input).result()

    async def acall(self, input: I) -> R:
        """Send a job, and return its result. The errors are those of `send` and `Job.result`.

        Cancelling the call does not cancel the job, because other producers may be waiting for it.
        """
        return await (await self.asend(input)).aresult()

    def send(self, input: I) -> Job[R]:
        """Send a job, and return its handle without waiting for the result.

        If the queue has reached its backlog limit, the call retries for up to the client's `timeout`.

        Args:
            input: The handler's argument: JSON of at most 64 KiB.

        Raises:
            ConfigError: No key can be built from the input.
            ResultTooLargeError: The input exceeds 64 KiB.
            TimeoutError: The queue stayed full.
            StoppedError: The run has ended.
        """
        with self.run.monitor():
            return Job(self.run.space, run_sync(self._submit(self.task(input))))

    async def asend(self, input: I) -> Job[R]:
        """Async version of `send`."""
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
        """Send one job for each input, wait for enough results, and cancel the remaining jobs.

        Each call uses its own child run, so it does not reuse the results of earlier calls. Equal inputs within a call
        share one job, whose result appears once for each of them.

        Args:
            inputs: The inputs of the jobs.
            need: The number of accepted results to return. With `"all"`, wait until every job has ended.
            accept: Called as `accept(result, input)` to decide whether a result counts. May be async. By default, every
                result counts.
            timeout: The maximum wait, in seconds or as a string such as `"5m"`. By default, there is no limit.
            progress: Called as `progress(done, total)` after each job ends. Pass `True` to show a progress bar if
                stderr is a terminal.

        Returns:
            The accepted results in input order. Failed jobs and rejected results are omitted, even with `need="all"`,
                so the list can be shorter than `inputs`.

        Raises:
            TaskFailedError: Too many jobs failed or were rejected to reach a numeric `need`.
            TimeoutError: There were not enough results within `timeout`.
            StoppedError: The run ended first.
            ConfigError: `need` is neither `"all"` nor an integer from 1 to the number of inputs.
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
        """Async version of `gather`."""
        tasks = [self.task(input) for input in inputs]
        incremental = need != "all" or accept is not None or bool(progress)
        group = Group(self.run.space, self.address, incremental=incremental)
        with self.run.monitor():
            return await run_gather(group, tasks, need, accept, timeout, progress) if tasks else []

    # ------------------------------------------------------------------ internal to the SDK

    def task(self, input: I) -> dict[str, Any]:
        """Return a job's key and input as request fields. Raises ConfigError if the input requires `key=`."""
        served = self.run.space.session.served.get((self.run, self.name), self)
        if self.handler is not None and served.handler is not self.handler:
            _warn_if_different(self.name, self.handler, served.handler)
        return {"taskKey": work_key(self.name, [input], self.settings.key), "input": input}

    async def address(self) -> Address:
        """Join the run and declare the queue. Runs on the private loop.

        Only a definition with a handler declares the queue's default requirements. Every producer sends its own with
        each job.
        """
        run, space = await self.run.join(), self.run.space
        needs = drop_none(requirements=await self.settings.requirements.to_wire(space))
        declared = drop_none(maxAttempts=self.settings.attempts, **(needs if self.handler is not None else {}))
        return Address(run.id, (await declare(space, "mailboxes", self.name, declared))["id"], needs)

    async def _submit(self, task: dict[str, Any]) -> str:
        address = await self.address()
        body = {"scopeId": address.scope_id, "mailboxId": address.mailbox_id, **task, **address.requirements}
        return str((await self.run.space.request_with_backoff("POST", "/tasks", body)).body["taskId"])

    def __reduce__(self) -> str | tuple[Any, ...]:
        """Pickle by reference, like a function, if the queue replaces its handler as a module attribute."""
        name = getattr(self, "__name__", "")
        if getattr(sys.modules.get(self.__module__), name, None) is self:
            return str(name)
        return type(self), (self.run, self.name, self.settings, self.handler)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"


class BlockingQueue(Queue[I, R]):
    """A queue with a synchronous handler. Calling it blocks."""

    def __call__(self, input: I) -> R:
        """Send a job and wait for its result."""
        return self.send(input).result()


class AsyncQueue(Queue[I, R]):
    """A queue with an async handler. Calling it returns a coroutine."""

    async def __call__(self, input: I) -> R:
        """Send a job and wait for its result."""
        return await self.acall(input)


class OpenQueue(Queue[Any, Any]):
    """A queue without a handler. It can send jobs, or decorate a function that becomes its handler."""

    @overload
    def __call__(self, input: Callable[[I], Coroutine[Any, Any, R]]) -> AsyncQueue[I, R]: ...  # type: ignore[overload-overlap]

    @overload
    def __call__(self, input: Callable[[I], R]) -> BlockingQueue[I, R]: ...

    @overload
    def __call__(self, input: Any) -> Any: ...

    def __call__(self, input: Any) -> Any:
        """Given a function, return the queue with that handler. Given anything else, send it as a job and wait."""
        return with_handler(self, input) if callable(input) else super().__call__(input)


def with_handler(queue: Queue[Any, Any], handler: Callable[[Any], Any]) -> Queue[Any, Any]:
    """Return a copy of the queue with a handler, and register it for `serve`."""
    check_function(handler, "queue")
    kind: type[Queue[Any, Any]] = AsyncQueue if is_async(handler) else BlockingQueue
    created = kind(queue.run, queue.name, queue.settings, handler)
    queue.run.space.session.served[queue.run, queue.name] = created
    return created


def _warn_if_different(name: str, earlier: Callable[[Any], Any], handler: Callable[[Any], Any]) -> None:
    """Warn that a job is sent through a replaced handler, unless that was only defined again, as in a notebook."""
    old, new = define(earlier), define(handler)
    if (old.name, old.directory) != (new.name, new.directory) or (old.code == new.code and old.state != new.state):
        warnings.warn(
            f"queue {name!r}: a job for {old.name} may get the result of {new.name}, a different handler of the same "
            "queue. Give each its own queue name.",
            stacklevel=4,
        )
