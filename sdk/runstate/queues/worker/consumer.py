"""The consumer loop: receive a delivery for each free slot, and process it in a task on the caller's event loop.

`_Intake` polls and counts the slots, and `_Completions` reports the results. Both run on the private loop.

When asked to stop, a consumer takes no new deliveries and waits for running handlers. Deliveries that outlast the
shutdown timeout go back to the queue without using an attempt. So do all deliveries of a consumer that is cancelled,
those that wait for a task which only this worker might start, and those of a daemon thread when its process exits.
"""

from __future__ import annotations

import asyncio
import copy
import logging
import math
import random
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from runstate._core.runtime.loop import private_loop, run_async, running_loop
from runstate._core.runtime.reporting import report
from runstate._core.runtime.shutdown import Event, forward_event
from runstate._core.runtime.signals import Flag, call_in
from runstate._core.runtime.threads import ReusedThreads
from runstate._core.runtime.worker_loop import WORKER_LOOP, WorkerLoop
from runstate._core.session.batch import array_body, prefix_length
from runstate._core.session.retry import retry_transient
from runstate._core.session.session import Space
from runstate._core.transport.encoding import encode_json, quote_segment
from runstate._core.waits import deadlocks
from runstate._core.work import charges
from runstate._core.work.deliveries import (
    WAIT_MS_MAX,
    Fields,
    LeasedMessage,
    SendCompletion,
    Source,
    admit_many,
    receive,
    withdraw_all,
)
from runstate._core.work.job_context import JOB, JobContext, State
from runstate._core.work.verdicts import is_temporary
from runstate.config.units import Duration, check_count, parse_duration
from runstate.errors import RunstateError, StoppedError, UnavailableError
from runstate.queues.worker.handlers import django_request

CANCEL_GRACE_SECONDS = 5.0  # for a cancelled handler to clean up
CHARGE_WAIT_SECONDS = 1.0  # how long a shutdown waits for the budget charges of unfinished work
STARVED_SECONDS = 10.0  # how long a shutdown lets other workers start the tasks that a handler waits for

FIRST_PAUSE_SECONDS = 0.25
PAUSE_SECONDS_MAX = 10.0

MIN_POLL_INTERVAL_SECONDS = 0.25  # between long polls that return nothing
PROMPT_SECONDS = 0.1  # a long poll that returns a message this soon suggests a backlog
# Each long poll lasts a random share of its duration. A failover restarts the polls of all workers at once, and with
# equal durations they would keep ending together.
POLL_SHARE = (0.8, 1.0)
DELIVERIES_MAX = 64  # the server's limit for one admission

HOLD_SECONDS = 0.2  # well within the shortest lease
REQUEST_BYTES = 130_000  # a node that is short of memory still accepts a completion of 128 KiB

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
        self._intake = _Intake(self.locate, concurrency, self._allowed)
        self._pause = _RefusalPause()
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
                async with django_request():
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


class _RefusalPause:
    """The pause of a consumer that would otherwise receive a refused delivery again at once. Refusals double it."""

    def __init__(self) -> None:
        self._seconds = FIRST_PAUSE_SECONDS
        self._refusal: str | None = None
        self._finished = asyncio.Event()

    @property
    def due(self) -> bool:
        """Whether a pause must come before the next delivery."""
        return self._refusal is not None

    @property
    def probing(self) -> bool:
        """Whether no handler has finished since the last pause, so that the next delivery may be refused too."""
        return self._seconds > FIRST_PAUSE_SECONDS

    def note_refusal(self, what: str, error: RunstateError) -> None:
        """Pause before the next delivery."""
        outcome = "could not continue" if error.details.get("spaceFull") else "did not start"
        self._refusal = f"{what} {outcome} and keeps its attempts: {type(error).__name__}: {error}"
        self._finished.clear()

    def reset(self) -> None:
        """End the pause: a handler has finished, which may have freed what was missing."""
        self._seconds, self._refusal = FIRST_PAUSE_SECONDS, None
        self._finished.set()

    async def wait(self) -> None:
        """Wait for the end of the pause, if there is one."""
        if self._refusal is None:
            return
        seconds, self._seconds = self._seconds, min(2 * self._seconds, PAUSE_SECONDS_MAX)
        report(f"{self._refusal}. Trying again within {seconds:g} s.")
        timer = asyncio.get_running_loop().call_later(seconds, self._finished.set)
        try:
            await self._finished.wait()
        finally:
            timer.cancel()
        self._refusal = None


class _Intake:
    """Receives deliveries for the free slots of one consumer, with at most one long poll open.

    While the queue has a backlog, requests do not wait. A slot becomes free when its delivery's completion is sent, so
    the completion and the next admission can share a batch request and a log entry.
    """

    def __init__(
        self, locate: Callable[[], Coroutine[Any, Any, Source]], concurrency: int, allowed: Callable[[], int]
    ) -> None:
        """Prepare to poll. This is safe in any thread.

        Args:
            locate: Returns what to poll, with a pinned space. Called before each poll.
            concurrency: The number of slots.
            allowed: Returns the most deliveries that the consumer accepts now, however many slots are free.
        """
        self._locate = locate
        self._concurrency = concurrency
        self._allowed = allowed
        self._occupying: set[LeasedMessage] = set()
        self._vacated_for: dict[LeasedMessage, set[object]] = {}  # has every delivery until its slot is released
        self._slot_changed = asyncio.Event()
        self._idle = asyncio.Event()  # clear while it admits from a backlog, until every slot is occupied
        self._idle.set()
        self._expected = 0  # how many messages to ask for without waiting
        self._completions: _Completions | None = None

    async def next(self) -> list[LeasedMessage]:
        """Wait for free slots and for deliveries that occupy them. Return none if the consumer accepts none.

        Transient errors are retried. Others, such as AuthError and StoppedError, are raised.
        """
        batch = []
        try:
            batch = await self._next()
            return batch
        finally:
            if not (batch and self._expected):
                self._idle.set()

    async def _next(self) -> list[LeasedMessage]:
        time = asyncio.get_running_loop().time
        while True:
            while self._free <= 0:
                self._idle.set()
                self._slot_changed.clear()
                await self._slot_changed.wait()
            if not self._allowed():
                return []
            again_at = time() + (0.0 if self._expected else MIN_POLL_INTERVAL_SECONDS)
            if batch := await retry_transient(self._poll, warn=report):
                return self._occupy(batch)
            await asyncio.sleep(max(again_at - time(), 0.0) * random.uniform(1.0, 1.25))

    @property
    def _free(self) -> int:
        return self._concurrency - len(self._occupying)

    async def _poll(self) -> list[LeasedMessage]:
        source = await self._locate()
        source = replace(source, wait_ms=min(source.wait_ms, WAIT_MS_MAX) * random.uniform(*POLL_SHARE))
        count = max(min(self._free, self._allowed(), DELIVERIES_MAX), 1)
        expected, self._expected = self._expected, 0
        if expected:
            source = replace(source, wait_ms=0)
            self._idle.clear()
        else:
            self._idle.set()
        if source.admission:
            batch, more = await admit_many(source, count)
            self._expected = count if more else 0
        else:  # plain messages have no bulk operation, so the number of requests doubles while all of them succeed
            time = asyncio.get_running_loop().time
            began, count = time(), min(count, max(expected, 1))
            batch = await _receive_each(source, count)
            if len(batch) == count and (expected or time() - began < PROMPT_SECONDS):
                self._expected = max(2 * count if expected else 1, expected)
        if self._completions is None or self._completions.space.leases is not source.space.leases:
            self._completions = _Completions(source.space, self._idle)  # `configure` can change the settings
        return batch

    def _occupy(self, batch: list[LeasedMessage]) -> list[LeasedMessage]:
        count = max(self._free, 1)  # handlers that had vacated their slots may have resumed during the poll
        withdraw_all(batch[count:])
        for received in batch[:count]:
            self._vacated_for[received] = set()
            self._occupying.add(received)
        return batch[:count]

    def sender_for(self, received: LeasedMessage) -> SendCompletion:
        """Return what sends the completion of a delivery of the latest batch together with others."""
        assert self._completions is not None
        return partial(self._complete, self._completions, received)

    async def _complete(self, completions: _Completions, received: LeasedMessage, fields: Fields) -> Fields:
        def on_sent() -> None:
            if received.state is State.FINISHING:
                self.release(received)

        return await completions.send(received.message["id"], fields, on_sent)

    def vacate(self, received: LeasedMessage, reason: object, vacated: bool) -> None:
        """Add or remove a reason for which a delivery lends its slot to another."""
        if (reasons := self._vacated_for.get(received)) is not None:
            (reasons.add if vacated else reasons.discard)(reason)
            (self._occupying.discard if reasons else self._occupying.add)(received)
            self._slot_changed.set()

    def release(self, received: LeasedMessage) -> None:
        """Free a delivery's slot for good."""
        self.vacate(received, self, True)
        self._vacated_for.pop(received, None)

    def __contains__(self, received: LeasedMessage) -> bool:
        """Return whether a delivery's slot has yet to be released. This is safe in any thread."""
        return received in self._vacated_for


async def _receive_each(source: Source, count: int) -> list[LeasedMessage]:
    """Send concurrent receive requests, which the transport coalesces. Raise an error only if none delivered."""
    batch: list[LeasedMessage] = []

    async def receive_one() -> None:
        if (received := await receive(source)) is not None:
            batch.append(received)

    if count == 1:
        await receive_one()
        return batch
    try:
        errors = await asyncio.gather(*[receive_one() for _ in range(count)], return_exceptions=True)
    except asyncio.CancelledError:
        withdraw_all(batch)
        raise
    for error in errors:
        if error is not None and not batch:
            raise error
    return batch


@dataclass
class _Completion:
    message_id: str
    fields: Mapping[str, Any]
    encoded: bytes  # as an item of `complete-many`
    on_sent: Callable[[], object]
    response: asyncio.Future[Mapping[str, Any]]

    def resolve(self, outcome: Mapping[str, Any] | RunstateError) -> None:
        if self.response.done():  # the caller was cancelled
            return
        if isinstance(outcome, RunstateError):
            self.response.set_exception(outcome)
        else:
            self.response.set_result(outcome)


class _Completions:
    """Sends the completions of one consumer to one pinned space, many in one request.

    A completion is sent at once, unless the consumer has a completion or an admission from a backlog in flight. It then
    waits for that response, for `HOLD_SECONDS` at most, and is sent with all that became ready in the meantime. One
    that the cluster rejects is sent again by itself, so that it gets its own error and fails no other.
    """

    def __init__(self, space: Space, intake_idle: asyncio.Event) -> None:
        """`intake_idle` is clear while an admission is in progress that the next one could follow at once."""
        self.space = space
        self._intake_idle = intake_idle
        self._ready: list[_Completion] = []
        self._sending = False

    async def send(
        self, message_id: str, fields: Mapping[str, Any], on_sent: Callable[[], object]
    ) -> Mapping[str, Any]:
        """Like `POST /messages/{messageId}/complete`. A request that `on_sent` triggers can join the same batch."""
        encoded = encode_json({"messageId": message_id, **fields})
        completion = _Completion(message_id, fields, encoded, on_sent, asyncio.get_running_loop().create_future())
        self._ready.append(completion)
        if not self._sending:
            self._sending = True
            private_loop().spawn(self._send_ready())
        return await completion.response

    async def _send_ready(self) -> None:
        loop = asyncio.get_running_loop()
        until = loop.time() + HOLD_SECONDS
        try:
            while self._ready:
                if not self._intake_idle.is_set():
                    timer = loop.call_at(until, self._intake_idle.set)
                    await self._intake_idle.wait()
                    timer.cancel()
                until = loop.time() + HOLD_SECONDS
                ready, self._ready = self._ready, []
                sending = private_loop().spawn(self._send_all(ready))  # first, so that it precedes the admission
                for completion in ready:
                    completion.on_sent()
                await asyncio.wait([sending], timeout=HOLD_SECONDS)
        finally:
            self._sending = False

    async def _send_all(self, completions: Sequence[_Completion]) -> None:
        try:
            pending, singles = completions, list[_Completion]()
            while len(pending) > 1:
                handled, rejected = await self._send_prefix(pending)
                pending, singles = pending[handled:], singles + rejected
            singles += pending
            if len(singles) == 1:  # without another task, so that it is sent in this iteration of the loop
                await self._send_one(singles[0])
            else:
                await asyncio.gather(*map(self._send_one, singles))
        finally:
            for completion in completions:
                completion.response.cancel()  # no caller waits forever if this task ends early

    async def _send_prefix(self, pending: Sequence[_Completion]) -> tuple[int, list[_Completion]]:
        """Send one request. Return the number of completions that it handled, and those of them that were rejected."""
        encoded = [completion.encoded for completion in pending]
        count = prefix_length(encoded, REQUEST_BYTES)
        body = array_body("messages", encoded[:count])
        try:
            reply = await self.space.request("POST", "/messages/complete-many", body, busy_until=0.0)  # singles wait
        except UnavailableError as error:
            for completion in pending:
                completion.resolve(copy.copy(error))
            return len(pending), []
        except RunstateError:
            return count, list(pending[:count])
        rejected = []
        for completion, result in zip(pending, reply.body["messages"], strict=False):
            if "errorCode" in result:
                rejected.append(completion)
            else:
                completion.resolve(result)
        return len(reply.body["messages"]), rejected

    async def _send_one(self, completion: _Completion) -> None:
        path = f"/messages/{quote_segment(completion.message_id)}/complete"
        try:
            completion.resolve((await self.space.request("POST", path, completion.fields)).body)
        except RunstateError as error:
            completion.resolve(error)
