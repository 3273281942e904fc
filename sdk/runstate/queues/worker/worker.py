"""The worker behind `serve`: one consumer for each queue, which runs an `Attempt` for each job that it admits."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, nullcontext
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from runstate._core.identity.definitions import define
from runstate._core.resources.declarations import check_declarations, declare_agent_attempts
from runstate._core.runtime.loop import running_loop
from runstate._core.runtime.reporting import report
from runstate._core.runtime.shutdown import Event, forward_event
from runstate._core.runtime.signals import AnyOf, Flag
from runstate._core.session.session import Space
from runstate._core.values import payloads
from runstate._core.work.deliveries import LeasedMessage, Source
from runstate._core.work.job_context import JobContext
from runstate.config.units import Duration, check_count
from runstate.durable.history.rules import FORMAT
from runstate.durable.state.routines import ROUTINE
from runstate.errors import ConfigError, RunstateError, StoppedError
from runstate.queues.failures import HOOKS_RUN
from runstate.queues.queue import ON_DEFINITION, Queue
from runstate.queues.sending import Address
from runstate.queues.worker.attempt import Attempt
from runstate.queues.worker.consumer import CANCELLED, RUN_ENDED, Consumer
from runstate.runs.run import USE, Run, Use, run_info

WAIT_MS = 25_000  # duration of each long poll for a job
AGENT_GRACE_SECONDS = 300.0
THREADS_PER_DURABLE_JOB = 32  # the most that asyncio gives a whole loop
EXIT_SECONDS = 60.0  # after which another thread is taken to keep the process alive


class Worker:
    """One call of `serve`, and what its consumers share.

    Attributes:
        stop: Set when the worker shuts down.
        queue_ids: The ID of each consumer's queue, or None until it has been located.
        entered: The runs of the jobs in progress, by space and ID. Jobs of one run share its signal and its polling.
    """

    def __init__(
        self,
        space: Space,
        concurrency: int | None,
        shutdown_timeout: Duration | None,
        reuse_threads: bool,
        check_replay: bool,
    ) -> None:
        self._space = space
        self._shutdown_timeout = shutdown_timeout
        self.concurrency = concurrency
        self.reuse_threads = reuse_threads
        self.check_replay = check_replay
        self.stop = Flag()
        self.queue_ids: dict[Consumer, str | None] = {}
        self.entered: WeakValueDictionary[tuple[Space, str], Run] = WeakValueDictionary()

    async def serve(self, queues: Iterable[Queue[Any, Any]] | None, signal: Event | None, *, own_loop: bool) -> None:
        """Serve queues until all their runs have ended, or `stop` or `signal` is set."""
        chosen = await choose_queues(self._space, "serve", queues)
        for queue in chosen:
            queue.run.current().raise_if_stopped()
        if own_loop:
            install_executor(chosen, self.concurrency)
        with ExitStack() as stack:
            served = [stack.enter_context(_ServedQueue(queue, follows=queues is None)) for queue in chosen]
            async with forward_event(signal, self.stop):
                await self._consume(served)

    async def _consume(self, served: Sequence[_ServedQueue]) -> None:
        """Run a consumer for each queue. An error that keeps one queue from being served stops all, and is raised.

        The first cancellation acts like `stop`. Cancellation after that returns the running jobs immediately.
        """
        loop = running_loop()
        consumers = [(_QueueConsumer if each.queue.hook_of is None else _HookConsumer)(self, each) for each in served]
        serving = [loop.create_task(consumer.run(self.stop, self._shutdown_timeout)) for consumer in consumers]
        try:
            await asyncio.wait(serving, return_when=asyncio.FIRST_EXCEPTION)
            self.stop.set(StoppedError("another queue cannot be served"))
            await asyncio.wait(serving)
        except asyncio.CancelledError:
            if not self.stop.is_set():
                self.stop.set(CANCELLED)
                await asyncio.wait(serving)
            raise
        finally:
            for task in serving:
                task.cancel()
            await asyncio.wait(serving)
        for task in serving:
            task.result()


async def choose_queues(space: Space, verb: str, queues: Iterable[Queue[Any, Any]] | None) -> list[Queue[Any, Any]]:
    """Return the queues whose handlers will run. Raises ConfigError."""
    chosen = list(space.session.served.values() if queues is None else queues)
    hooks = (queue.hook for queue in chosen if isinstance(queue, Queue) and queue.hook is not None)
    chosen += [hook for hook in hooks if hook not in chosen]
    if not chosen:
        raise ConfigError(f'{verb}: no queue has a handler; define one with @runstate.queue("name")')
    for queue in chosen:
        if not isinstance(queue, Queue) or queue.handler is None:
            raise ConfigError(
                f"{verb}: {queue!r:.80} has no handler; queues= takes functions decorated with @runstate.queue"
            )
        queue.codecs.check()
        await payloads.acheck_store(queue.run.space.session.config.payload_store)
    return chosen


class _QueueConsumer(Consumer):
    """Polls with the definition that the worker started with, and runs each `Attempt` with the newest one."""

    _address: Address  # as of the last poll

    def __init__(self, worker: Worker, definition: _ServedQueue) -> None:
        queue = definition.queue
        concurrency = queue.settings.concurrency if worker.concurrency is None else worker.concurrency
        super().__init__(queue.name, concurrency, worker.queue_ids.values(), reuse_threads=worker.reuse_threads)
        worker.queue_ids[self] = None
        self._worker = worker
        self._definition = definition
        self._queue = queue
        self._run = queue.run.current()
        self._use = USE.get() if queue.run.follows_use else None  # for jobs without a run of their own
        self._has_warned_of_label = False
        self._stored_options: dict[str, Any] | None = None
        self._has_checked_limits = False

    async def locate(self) -> Source:
        if not self._has_checked_limits:  # a conflict would otherwise fail every job
            await check_declarations(self._queue.run.space)
            self._has_checked_limits = True
        address = self._address = await self._queue.address(self._run)
        self._worker.queue_ids[self] = address.mailbox_id
        space = self._run.space.pin()
        await self._store_options(space, address.mailbox_id)
        seconds = self._queue.settings.lease_seconds
        source = Source(space, address.run.id, address.mailbox_id, True, seconds, WAIT_MS, descendants=True)
        source = replace(source, outage_grace=self._outage_grace(space), on_expiry="CHARGE")
        source = replace(source, build=space.session.config.build)
        if space.session.config.leftovers:
            source = replace(source, leftovers=True)
        if self._queue.settings.durable is None:
            return source
        if self._queue.settings.is_agent and self._queue.settings.attempts is None:
            await declare_agent_attempts(space, self._queue.name)
        return replace(source, history_format=FORMAT)

    async def _store_options(self, space: Space, queue_id: str) -> None:
        settings = self._definition.queue.settings
        options = settings.options.to_wire(is_agent=settings.is_agent)
        if options != self._stored_options and self._queue.hook_of is None:
            await space.request("PUT", f"/mailboxes/{queue_id}/job-options", options)
            self._stored_options = options

    def _outage_grace(self, space: Space) -> float | None:
        """An agent starts no step or model call without the cluster, so it does little harm beside a successor."""
        settings = self._definition.queue.settings
        if settings.outage_grace is not None or not settings.is_agent:
            return settings.outage_grace
        of_client = space.session.config.outage_grace
        return AGENT_GRACE_SECONDS if of_client is None else of_client

    async def process(self, received: LeasedMessage, job: JobContext) -> None:
        worker = self._worker
        queue = self._definition.queue
        run = self._run
        address = self._address
        self._warn_of_missing_label(queue, received.message)
        use: AbstractContextManager[None] = nullcontext()
        if "run" in received.message:
            info = run_info(received.message["run"])
            key = run.space, info.id
            run = worker.entered.get(key) or worker.entered.setdefault(key, Run.entered(run.space, info))
            address = replace(address, run=info)
            use = Use(run, None)
        USE.set(self._use)  # each job has its own task, and so its own context
        job.own_runs = frozenset({self._address.run.id, address.run.id, received.message["scopeId"]})
        attempt = Attempt(
            queue, received, job, address, run, self._run.signal, worker.stop, check_replay=worker.check_replay
        )
        with use:
            await attempt.run(AnyOf([worker.stop, self._run.signal]), self._threads)

    def _warn_of_missing_label(self, queue: Queue[Any, Any], job: Mapping[str, Any]) -> None:
        if queue.settings.options.label and "label" in job.get("omitted", ()) and not self._has_warned_of_label:
            self._has_warned_of_label = True
            report(
                f"job {job['taskId']} of queue {queue.name!r} was sent without label=, so events and the console show "
                "its input. Declare the same label= in each producer."
            )

    def has_ended(self, error: RunstateError) -> bool:
        if isinstance(error, StoppedError):
            self._run.mark_stopped(error)
            return True
        return self._run.note_if_purged(error)

    def expects_end(self) -> bool:
        return self._run.end_requested


class _HookConsumer(_QueueConsumer):
    """Polls the run of the hooks, but works in the worker's run, and stops when that ends."""

    _polled: Run | None = None

    async def run(self, stop_event: Event | None, shutdown_timeout: Duration | None) -> None:
        remove = self._run.signal.add_callback(lambda: self._stop.set(RUN_ENDED))
        try:
            with self._run.monitor():
                await super().run(stop_event, shutdown_timeout)
        finally:
            remove()

    async def locate(self) -> Source:
        assert self._queue.hook_of is not None
        await self._queue.hook_of.queue.address(self._run)  # this declares the hook
        source = await super().locate()
        self._polled = self._polled or Run(self._run.space, HOOKS_RUN)
        return replace(source, scope_id=await self._polled.id())

    def can_rejoin(self, error: RunstateError) -> bool:
        """An operator can stop the run of the hooks to give them up. The next hook starts a new one."""
        if self._polled is None or self._run.signal.is_set():
            return False
        if not (isinstance(error, StoppedError) or self._polled.note_if_purged(error)):
            return False
        self._polled = None
        return True


class _ServedQueue:
    """The definition with which a worker handles a queue's next job.

    Inside its `with` block, it follows a queue that is defined again, as when a notebook's cell is edited.
    """

    def __init__(self, queue: Queue[Any, Any], *, follows: bool) -> None:
        """With `follows`, a later definition through the same client replaces `queue`."""
        self.queue = queue
        self._follows = follows

    def __enter__(self) -> _ServedQueue:
        ON_DEFINITION.add(self._redefine)
        return self

    def __exit__(self, *_: object) -> None:
        ON_DEFINITION.discard(self._redefine)
        self.queue.origin = None  # another handler may follow, as in the next test of a suite

    def _redefine(self, new: Queue[Any, Any]) -> None:
        """Adopt a new definition, or warn if it is an edit that the worker cannot adopt."""
        if new.name != self.queue.name:
            return
        follows = self._follows and new.run is self.queue.run
        before = self.queue.settings
        after = new.settings
        kept = None
        if follows and (before.durable is None) == (after.durable is None):
            self.queue = new
            if (before.concurrency, before.lease_seconds) != (after.concurrency, after.lease_seconds):
                kept = "its concurrency= and lease="
        elif follows or _is_edit(self.queue.handler, new.handler):
            kept = "the earlier handler"
        if kept is not None:
            report(f"queue {new.name!r}: a running worker keeps {kept}. Restart it to use the new definition.")


def _is_edit(earlier: Any, handler: Any) -> bool:
    old = define(earlier)
    new = define(handler)
    return old.name == new.name and old.code != new.code


# ------------------------------------------------------------------ the default executor


def install_executor(queues: Sequence[Queue[Any, Any]], concurrency: int | None) -> None:
    """Give the running loop enough threads for the synchronous tools of durable jobs. They start on demand.

    A tool that waits keeps its thread while its siblings run. With asyncio's few threads, further tools would not get
    to ask, and the replays of other jobs would stall until they count as diverged.
    """
    durable = [queue.settings for queue in queues if queue.settings.durable is not None]
    if durable:
        jobs = sum(
            check_count(each.concurrency if concurrency is None else concurrency, "concurrency") for each in durable
        )
        running_loop().set_default_executor(_ContextExecutor(THREADS_PER_DURABLE_JOB * jobs, "asyncio"))


class _ContextExecutor(ThreadPoolExecutor):
    """The pool of `run_in_executor`, whose calls histories have recorded for longer than those of other pools."""

    def submit[T](self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        routine = ROUTINE.get()
        call: Callable[[], T] = partial(function, *args, **kwargs)
        origin = None if routine is None else routine.execution.store.origin
        if origin is not None and origin.lacks_pool_calls and not origin.lacks_executor_calls:
            call = partial(copy_context().run, call)
        try:
            return super().submit(call)
        except RuntimeError as error:
            if "shutdown" not in str(error) or not threading.current_thread().daemon:
                raise
            return _fail_unless_exited(error)


def _fail_unless_exited(error: RuntimeError) -> Future[Any]:
    """Hold back the error of a pool that Python has closed at exit, until the SDK has returned the job.

    Python first waits for the pool's running threads. Meanwhile the error would use an attempt, or fail a step.
    """
    future = Future[Any]()
    timer = running_loop().call_later(EXIT_SECONDS, future.set_exception, error)
    future.add_done_callback(lambda _: timer.cancel())
    return future
