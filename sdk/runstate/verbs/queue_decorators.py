"""The verbs for work that is handed to other processes: `queue`, and `serve` in those that do it."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Mapping
from typing import Any, TypeVar, overload

from runstate._runtime.shutdown import Event, forward_event, handle_shutdown_signals
from runstate._runtime.sync_bridge import run_coroutine
from runstate.errors import ConfigError
from runstate.signals import Flag
from runstate.units import Duration, check_count
from runstate.verbs.once import lease_seconds
from runstate.verbs.queues import AsyncQueue, BlockingQueue, OpenQueue, Queue, Settings, with_handler
from runstate.verbs.requirements import JobRequirements, Resource
from runstate.verbs.runs import Verbs
from runstate.verbs.worker import serve

I = TypeVar("I")  # noqa: E741
R = TypeVar("R")

ATTEMPTS = 5


class WorkVerbs(Verbs):
    """A part of `Runstate`."""

    @overload
    def queue(  # type: ignore[overload-overlap]
        self,
        name: str,
        handler: Callable[[I], Coroutine[Any, Any, R]],
        *,
        slots: Resource | None = ...,
        limit: Resource | None = ...,
        budget: Mapping[str, Any] | None = ...,
        attempts: int | None = ...,
        lease: Duration | None = ...,
        concurrency: int | None = ...,
        key: Callable[[I], str] | None = ...,
    ) -> AsyncQueue[I, R]: ...

    @overload
    def queue(
        self,
        name: str,
        handler: Callable[[I], R],
        *,
        slots: Resource | None = ...,
        limit: Resource | None = ...,
        budget: Mapping[str, Any] | None = ...,
        attempts: int | None = ...,
        lease: Duration | None = ...,
        concurrency: int | None = ...,
        key: Callable[[I], str] | None = ...,
    ) -> BlockingQueue[I, R]: ...

    @overload
    def queue(
        self,
        name: str,
        handler: None = None,
        *,
        slots: Resource | None = ...,
        limit: Resource | None = ...,
        budget: Mapping[str, Any] | None = ...,
        attempts: int | None = ...,
        lease: Duration | None = ...,
        concurrency: int | None = ...,
        key: Callable[[Any], str] | None = ...,
    ) -> OpenQueue: ...

    def queue(
        self,
        name: str,
        handler: Callable[[Any], Any] | None = None,
        *,
        slots: Resource | None = None,
        limit: Resource | None = None,
        budget: Mapping[str, Any] | None = None,
        attempts: int | None = None,
        lease: Duration | None = None,
        concurrency: int | None = None,
        key: Callable[[Any], str] | None = None,
    ) -> Any:
        """A queue of jobs for the processes that serve it. A decorator for its handler, which producers then call.

            @runstate.queue("review", slots="gpu", concurrency=4)
            def review(document: str) -> dict: ...

        Without a handler it is for producers alone. Inputs and results are JSON of at most 64 KiB.
        slots, limit: what each job holds and takes: the name of a pool or a quota, or {"name": ..., "units": ...}.
        budget: {"name": ..., "reserve": ..., "cost": ...}, as in `budget`; the cost is optional.
        attempts: after as many that failed the job has, 1 to 100, by default 5.
        lease: after which another worker takes over when this one dies; 30 s by default.
        concurrency: how many jobs a process does at once, by default 1.
        key: gives what tells two jobs apart, instead of their whole input.
        Raises ConfigError; calls raise ConflictError when the queue was declared with other settings.
        """
        tries = ATTEMPTS if attempts is None else check_count(attempts, "attempts", 1, 100)
        settings = Settings(
            JobRequirements.from_arguments(slots, limit, budget),
            None if handler is None and attempts is None else tries,
            lease_seconds(lease),
            check_count(1 if concurrency is None else concurrency, "concurrency"),
            key,
        )
        queue = OpenQueue(self._run, name, settings)
        return queue if handler is None else with_handler(queue, handler)

    def serve(
        self,
        *,
        concurrency: int | None = None,
        queues: Iterable[Queue[Any, Any]] | None = None,
        signal: Event | None = None,
    ) -> None:
        """Do the jobs of queues until their runs end, `signal` is set, or the process gets SIGTERM or Ctrl-C.

        What runs then is finished first. A second Ctrl-C hands it back for other workers and ends at once.
        concurrency: how many jobs of each queue at once, instead of what the queues say.
        queues: by default all that were defined with a handler through this client.
        Raises ConfigError when there are none, and what keeps a queue from being served, such as AuthError. A handler
        that fails is logged, and its job tried again. A job whose handler is refused by a `budget`, `limit` or `slots`
        around it uses no attempt: the worker retries after a pause, or raises if it is misconfigured.
        """
        with handle_shutdown_signals() as asked:
            run_coroutine(self._serve(concurrency, queues, asked, signal))

    async def aserve(
        self,
        *,
        concurrency: int | None = None,
        queues: Iterable[Queue[Any, Any]] | None = None,
        signal: Event | None = None,
    ) -> None:
        """As `serve`, but it is cancelled instead of being told by the process: once to finish what runs, and once more
        to end at once."""
        await self._serve(concurrency, queues, Flag(), signal)

    async def _serve(
        self, concurrency: int | None, queues: Iterable[Queue[Any, Any]] | None, stop: Flag, signal: Event | None
    ) -> None:
        chosen = list(self._run.space.session.served.values() if queues is None else queues)
        if not chosen:
            raise ConfigError('serve: no queue has a handler; define one with @runstate.queue("name")')
        for queue in chosen:
            if not isinstance(queue, Queue) or queue.handler is None:
                raise ConfigError(f"queues: {queue!r:.80} has no handler")
            queue.run.raise_if_stopped()
        if concurrency is not None:
            check_count(concurrency, "concurrency")
        async with forward_event(signal, stop):
            await serve([(queue, concurrency or queue.settings.concurrency) for queue in chosen], stop)
