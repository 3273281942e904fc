"""The consumer loop: receive a delivery for each free slot, and process it in a task on the caller's event loop.

When asked to stop, a consumer takes no new deliveries and waits for running handlers. Deliveries that outlast the
shutdown timeout go back to the queue without using an attempt. So do all deliveries of a consumer that is cancelled,
those that wait for a task which only this worker might start, and those of a daemon thread when its process exits.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Collection
from functools import partial

from runstate._core.runtime.loop import private_loop, run_async, running_loop
from runstate._core.runtime.reporting import report
from runstate._core.runtime.shutdown import Event, forward_event
from runstate._core.runtime.signals import Flag, call_in
from runstate._core.runtime.threads import ReusedThreads
from runstate._core.runtime.worker_loop import WORKER_LOOP, WorkerLoop
from runstate._core.waits import deadlocks
from runstate._core.work import charges
from runstate._core.work.deliveries import LeasedMessage, Source, withdraw_all
from runstate._core.work.job_context import JOB, JobContext
from runstate._core.work.verdicts import is_temporary
from runstate.config.units import Duration, check_count, parse_duration
from runstate.errors import RunstateError, StoppedError
from runstate.queues.worker import django
from runstate.queues.worker.intake import Intake
from runstate.queues.worker.refusals import RefusalPause

CANCEL_GRACE_SECONDS = 5.0  # for a cancelled handler to clean up
CHARGE_WAIT_SECONDS = 1.0  # how long a shutdown waits for the budget charges of unfinished work
STARVED_SECONDS = 10.0  # how long a shutdown lets other workers start the tasks that a handler waits for

CANCELLED = StoppedError("its task was cancelled")
RUN_ENDED = StoppedError("its run has ended")

logger = logging.getLogger("runstate")


class Consumer:
    """Consumes one queue, once. A subclass says what to poll, and how to process a delivery."""

    def __init__(
        self, name: str, concurrency: int, served: Collection[str | None] = (), *, reuse_threads: bool = False
    ) -> None:
        """`name` is the queue's, and `served` has the IDs of the other queues that stop with it.

        An ID is None until its queue has been located, which a shutdown may prevent. It may then be that of any queue.
        """
        self._name = name
        self._concurrency = check_count(concurrency, "concurrency")
        self._served = served
        self._threads = ReusedThreads() if reuse_threads else None  # for synchronous handlers
        self._intake = Intake(self.locate, concurrency, self._allowed)
        self._pause = RefusalPause()
        self._stop = Flag()  # its reason follows "because" in the log
        self._stop_event: Event | None = None
        self._fatal: BaseException | None = None
        self._working: dict[asyncio.Task[None], tuple[LeasedMessage, JobContext]] = {}
        self._starved: set[JobContext] = set()  # wait for tasks of the served queues that no worker has started
        self._unpaid: set[charges.Bill] = set()

    async def locate(self) -> Source:
        """Return what to poll. Runs on the private loop."""
        raise NotImplementedError

    async def process(self, received: LeasedMessage, job: JobContext) -> None:
        """Run the handler and report the outcome. Raise a RunstateError only if its verdict returns the job."""
        raise NotImplementedError

    def has_ended(self, error: RunstateError) -> bool:
        """Return whether a poll failed because the run has ended."""
        return isinstance(error, StoppedError)

    def can_rejoin(self, error: RunstateError) -> bool:
        """Return whether the next poll may succeed, because `locate` will return another run."""
        return False

    def expects_end(self) -> bool:
        """Return whether the end of the run is no news to the program."""
        return True

    async def run(self, stop_event: Event | None, shutdown_timeout: Duration | None) -> None:
        """Process deliveries until `stop_event` is set or the run ends, then wait for the running handlers."""
        seconds = math.inf
        if shutdown_timeout is not None and shutdown_timeout != math.inf:
            seconds = parse_duration(shutdown_timeout, "shutdown_timeout")
        loop = running_loop()
        self._stop_event = stop_event
        why = "the worker was interrupted"
        taking = loop.create_task(self._take())
        self._stop.add_callback(lambda: call_in(loop, taking.cancel))
        last_requests = private_loop().last_requests
        last_requests.add(self._return_at_exit)
        try:
            async with forward_event(stop_event, self._stop):
                await asyncio.wait([taking])
                self._log_stop()
            await self._drain(seconds)
            why = f"shutdown_timeout={shutdown_timeout} has passed"
        finally:
            taking.cancel()
            if self._threads is not None:
                self._threads.close()
            try:
                await self._return_unfinished(taking, why)
            finally:
                last_requests.discard(self._return_at_exit)
        if self._fatal is not None:
            raise self._fatal

    async def _take(self) -> None:
        WORKER_LOOP.set(WorkerLoop(self._name))  # the task of each delivery inherits it
        while not self._stopping():
            await self._pause.wait()
            try:
                batch = await run_async(self._intake.next(), withdraw_all)
            except Exception as error:
                if isinstance(error, RunstateError) and self.can_rejoin(error):
                    continue
                if isinstance(error, RunstateError) and self.has_ended(error):
                    self._stop.set(RUN_ENDED)
                else:
                    self._fail(error)
                return
            for received in batch:
                # Only now, so that the leases expire if this loop is blocked and cannot start the handlers.
                received.start(self._intake.sender_for(received))
                job = JobContext(received, self._intake, self._unpaid)
                task = asyncio.create_task(self._work(received, job))
                self._working[task] = received, job
                task.add_done_callback(self._on_done)

    def _stopping(self) -> bool:
        return self._stop.is_set() or (self._stop_event is not None and self._stop_event.is_set())

    def _allowed(self) -> int:
        if self._stopping() or self._pause.due:
            return 0
        return 1 if self._pause.probing else self._concurrency

    async def _work(self, received: LeasedMessage, job: JobContext) -> None:
        JOB.set(job)  # each delivery has its own task, and so its own context
        try:
            with deadlocks.observing(received.lease, partial(self._on_blocked, job)):
                async with django.request_context():
                    await self.process(received, job)
        except (RunstateError, SystemExit) as error:  # the latter from a callback or a signal handler
            if isinstance(error, RunstateError) and is_temporary(error):
                self._pause.note_refusal(received.lease.label, error)
            else:
                self._fail(error)
        else:
            self._pause.reset()

    def _on_blocked(self, job: JobContext, queue_ids: frozenset[str]) -> None:
        """Vacate the slot while the handler waits indirectly, through other work, for a task of its own queue."""
        job.vacate_slot("blocked", job.delivery.queue_id in queue_ids)
        served = {job.delivery.queue_id, *self._served}
        if any(each in served or None in served for each in queue_ids):
            self._starved.add(job)
        else:
            self._starved.discard(job)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        received, job = self._working.pop(task)
        self._starved.discard(job)
        if received in self._intake:
            private_loop().post(job.release_slot)

    def _fail(self, error: BaseException) -> None:
        self._fatal = self._fatal or error
        self._stop.set(StoppedError(f"of {type(error).__name__}: {error}"))

    def _log_stop(self) -> None:
        reason = self._stop.reason
        count = sum(not (received.is_reporting or received.lease.ended) for received, _ in self._working.values())
        text = f"worker of queue {self._name!r} is stopping because {reason or 'the program asked it to'}"
        text += f"; waiting for {count} running job{'s' * (count > 1)}" if count else ""
        expected = reason is None or (reason is CANCELLED and not count) or (reason is RUN_ENDED and self.expects_end())
        (logger.info if expected else report)(text)

    async def _drain(self, seconds: float) -> None:
        """Wait for the running handlers. Cancel those that keep waiting for tasks which this worker no longer takes."""
        time = asyncio.get_running_loop().time
        starved = set[JobContext]()
        until = time() + seconds
        while self._working and time() < until:
            for task, (_, job) in self._working.items():
                if job in starved & self._starved:
                    self._preempt(job, "it waits for jobs that no worker has taken")
                    task.cancel()
            starved = self._starved - starved
            await asyncio.wait(self._working, timeout=min(until - time(), STARVED_SECONDS))

    def _preempt(self, job: JobContext, why: str) -> None:
        if job.preempt():
            report(f"returning {job.delivery.lease.label} to queue {self._name!r}, because {why}")

    async def _return_unfinished(self, taking: asyncio.Task[None], why: str) -> None:
        left = dict(self._working)
        for _, job in left.values():
            self._preempt(job, why)
        try:
            if self._unpaid:  # charge first: returning a job frees its reservation for other workers
                paying = asyncio.create_task(run_async(charges.pay_unfinished(self._unpaid), shield=True))
                await asyncio.wait([paying], timeout=CHARGE_WAIT_SECONDS)
                paying.cancel()  # the charges continue on the private loop
        finally:
            for task in left:
                task.cancel()
            await asyncio.wait([taking, *left], timeout=CANCEL_GRACE_SECONDS)
        for received, _ in left.values():  # includes handlers that never started or that ignore cancellation
            await run_async(received.give_up(asyncio.CancelledError()), shield=True)

    async def _return_at_exit(self) -> None:
        """Return the deliveries of a daemon thread. Runs on the private loop, once no handler can reach the cluster."""
        await charges.pay_unfinished(self._unpaid)
        returns = []
        for received, job in list(self._working.values()):
            job.preempt()
            returns += [key.release() for key in list(job.once_keys) if not key.lease.ended]
            returns.append(received.give_up(asyncio.CancelledError()))
        await asyncio.gather(*returns)
