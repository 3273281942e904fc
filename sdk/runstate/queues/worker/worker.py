"""The worker behind `serve`: one consumer for each queue, which runs an `Attempt` for each job that it admits."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Any
from weakref import WeakValueDictionary

from runstate._core.resources.declarations import check_declarations, declare_agent_attempts
from runstate._core.runtime.loop import running_loop
from runstate._core.runtime.reporting import report
from runstate._core.runtime.shutdown import Event
from runstate._core.runtime.signals import AnyOf, Flag, Signal
from runstate._core.session.session import Space
from runstate._core.work.deliveries import LeasedMessage, Source
from runstate._core.work.job_context import JobContext
from runstate.config.units import Duration
from runstate.durable.history.rules import FORMAT
from runstate.errors import RunstateError, StoppedError
from runstate.queues.failures import HOOKS_RUN
from runstate.queues.jobs.job import Address
from runstate.queues.queue import Queue
from runstate.queues.redefinitions import ServedQueue
from runstate.queues.worker.attempt import Attempt
from runstate.queues.worker.consumer import CANCELLED, RUN_ENDED, Consumer
from runstate.runs.run import USE, Run, Use, run_info

WAIT_MS = 25_000  # duration of each long poll for a job
AGENT_GRACE_SECONDS = 300.0

# The runs of the jobs in progress, by space and ID. Jobs of one run share its signal and its polling.
Entered = WeakValueDictionary[tuple[Space, str], Run]


async def serve(
    queues: Sequence[ServedQueue],
    concurrency: int | None,
    stop: Flag,
    shutdown_timeout: Duration | None,
    reuse_threads: bool,
    check_replay: bool,
) -> None:
    """Serve queues until all their runs have ended or `stop` is set.

    The first cancellation acts like `stop`. Cancellation after that returns the running jobs immediately. An error that
    keeps one queue from being served stops all of them and is raised.
    """
    loop = running_loop()
    served: dict[Consumer, str | None] = {}
    entered = Entered()
    consumers = []
    for each in queues:
        kind = _QueueConsumer if each.queue.hook_of is None else _HookConsumer
        consumers.append(kind(each, concurrency, stop, served, entered, reuse_threads, check_replay))
    serving = [loop.create_task(consumer.run(stop, shutdown_timeout)) for consumer in consumers]
    try:
        await asyncio.wait(serving, return_when=asyncio.FIRST_EXCEPTION)
        stop.set(StoppedError("another queue cannot be served"))
        await asyncio.wait(serving)
    except asyncio.CancelledError:
        if not stop.is_set():
            stop.set(CANCELLED)
            await asyncio.wait(serving)
        raise
    finally:
        for task in serving:
            task.cancel()
        await asyncio.wait(serving)
    for task in serving:
        task.result()


class _QueueConsumer(Consumer):
    _address: Address  # as of the last poll

    def __init__(
        self,
        definition: ServedQueue,
        concurrency: int | None,
        stop: Signal,
        served: dict[Consumer, str | None],
        entered: Entered,
        reuse_threads: bool,
        check_replay: bool,
    ) -> None:
        """The consumer adds its queue's ID to `served`."""
        queue, self._definition = definition.queue, definition
        super().__init__(
            queue.name,
            queue.settings.concurrency if concurrency is None else concurrency,
            served.values(),
            reuse_threads=reuse_threads,
        )
        self._queue = queue
        self._run = queue.run.current()
        self._ending = stop
        self._queue_ids = served
        served[self] = None
        self._use = USE.get() if queue.run.follows_use else None  # for jobs without a run of their own
        self._entered, self._check_replay = entered, check_replay
        self._has_warned_of_label = False
        self._stored_options: dict[str, Any] | None = None
        self._has_checked_limits = False

    async def locate(self) -> Source:
        if not self._has_checked_limits:  # a conflict would otherwise fail every job
            await check_declarations(self._queue.run.space)
            self._has_checked_limits = True
        address = self._address = await self._queue.address(self._run)
        self._queue_ids[self] = address.mailbox_id
        space = self._run.space.pin()
        await self._store_options(space, address.mailbox_id)
        seconds = self._queue.settings.lease_seconds
        source = Source(space, address.run.id, address.mailbox_id, True, seconds, WAIT_MS, descendants=True)
        source = replace(source, outage_grace=self._outage_grace(space), on_expiry="CHARGE")
        if space.session.config.leftovers:
            source = replace(source, leftovers=True)
        if self._queue.settings.durable is None:
            return source
        if self._queue.settings.is_agent and self._queue.settings.attempts is None:
            await declare_agent_attempts(space, self._queue.name)
        return replace(source, build=space.session.config.build, history_format=FORMAT)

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
        queue, run, address = self._definition.queue, self._run, self._address
        self._warn_of_missing_label(queue, received.message)
        use: AbstractContextManager[None] = nullcontext()
        if "run" in received.message:
            info = run_info(received.message["run"])
            key = run.space, info.id
            run = self._entered.get(key) or self._entered.setdefault(key, Run.entered(run.space, info))
            address = replace(address, run=info)
            use = Use(run, None)
        USE.set(self._use)  # each job has its own task, and so its own context
        job.own_runs = frozenset({self._address.run.id, address.run.id, received.message["scopeId"]})
        attempt = Attempt(
            queue, received, job, address, run, self._run.signal, self._ending, check_replay=self._check_replay
        )
        with use:
            await attempt.run(AnyOf([self._ending, self._run.signal]), self._threads)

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
