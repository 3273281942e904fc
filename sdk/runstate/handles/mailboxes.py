"""A queue (`mailbox` in the API) delivers messages and tasks to workers at least once.

A task has a key and a stored result. A message has no result.

`receive` returns the next message or task and ignores resource requirements. `admit` returns only tasks, and acquires
their resources atomically. Do not use both on the same queue.

Example:
    await rs.mailboxes.ensure("pages")
    await run.mailbox("pages").submit({"url": url}, key=f"page:{url}")

    async def render(data, delivery):
        await delivery.complete(result={"payload": await page(data["url"])})

    await run.mailbox("pages").consume(render, concurrency=4)
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, TypedDict, cast

from runstate._core.runtime.blocking import Blocking, blocking, run_call
from runstate._core.runtime.loop import run_async
from runstate._core.runtime.reporting import report
from runstate._core.runtime.shutdown import Event
from runstate._core.runtime.threads import invoke, is_async, resolve_awaitable, run_coroutine, run_in_thread
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none, quote_segment
from runstate._core.work import call_tracking
from runstate._core.work.deliveries import LeasedMessage, Source, format_error, mailbox_id, receive, return_abandoned
from runstate._core.work.job_context import JobContext
from runstate._core.work.verdicts import classify
from runstate.config.units import Moment, to_rfc3339
from runstate.handles.deliveries import AdmittedWork, BlockingAdmittedWork, BlockingDelivery, Delivery, DeliveryView
from runstate.handles.mailbox_settings import MailboxStatus, queue_settings
from runstate.handles.tasks import BlockingTaskTicket, TaskRequirements, TaskTicket
from runstate.queues.worker.consumer import Consumer
from runstate.queues.worker.handlers import await_handler, call_and_close, call_handler

WAIT_MS = 20_000  # default duration of a consumer's long poll
SHUTDOWN_SECONDS = 30.0

OnError = Callable[[BaseException, Any], object]


class Sent(TypedDict):
    """The result of `MailboxRef.send`.

    Attributes:
        created: False if a message with the same `work_key` already existed.
    """

    messageId: str
    state: str
    created: bool


class MailboxRef:
    """A handle for using a queue from one run. Returned by `run.mailbox(name)`.

    Its methods raise `NotFoundError` if the queue does not exist. Create it with `MailboxesAPI.ensure`.
    """

    _identified_by = ("scope_id", "_name", "_id")

    def __init__(self, space: Space, scope_id: str, name: str | None = None, mailbox_id: str | None = None) -> None:
        """Pass either `name` or `mailbox_id`."""
        self._space = space
        self._name = name
        self._id = mailbox_id
        self.scope_id = scope_id

    async def send(
        self,
        data: Any,
        *,
        work_key: str | None = None,
        deadline: Moment | None = None,
        priority: int | None = None,
        delay_seconds: int | None = None,
    ) -> Sent:
        """Send a message. To get a result back, use `submit`.

        Args:
            data: The payload: JSON of at most 64 KiB.
            work_key: A deduplication key. Sending the same key again in this run returns the existing message.
            deadline: When the message expires and is no longer delivered, as an RFC 3339 string or a timezone-aware
                `datetime`.
            priority: Higher priorities are delivered first. Defaults to 0.
            delay_seconds: The delay before the message can be delivered.

        Raises:
            ConflictError: The queue has reached its backlog limit (code `BACKLOG_FULL`).
            StoppedError: The run has ended.
        """
        call = self._send(data, deadline, workKey=work_key, priority=priority, delaySeconds=delay_seconds)
        return await run_call(call)

    async def submit(
        self,
        input: Any,
        *,
        key: str,
        deadline: Moment | None = None,
        subscriber_id: str | None = None,
        requirements: TaskRequirements | None = None,
        work_limit: str | None = None,
        priority: int | None = None,
        delay_seconds: int | None = None,
    ) -> TaskTicket:
        """Submit a task, and return a handle for reading its result.

        Args:
            input: The task's input: JSON of at most 64 KiB.
            key: Identifies the task in this run. Submitting the same key again returns the existing task, even if it
                has ended.
            deadline: When the task expires, as an RFC 3339 string or a timezone-aware `datetime`.
            subscriber_id: Registers the caller as a subscriber of the task under this ID.
            requirements: The resources that `admit` acquires before the task starts. Defaults to those of the queue.
            work_limit: The name of a work limit in this run or an ancestor.
            priority: Higher priorities are delivered first. Defaults to 0.
            delay_seconds: The delay before the task can be delivered.

        Raises:
            ConflictError: The queue has reached its backlog limit (code `BACKLOG_FULL`).
            StoppedError: The run has ended.
        """
        call = self._submit(
            input,
            key,
            deadline,
            subscriberId=subscriber_id,
            requirements=requirements,
            workLimit=work_limit,
            priority=priority,
            delaySeconds=delay_seconds,
        )
        return TaskTicket(self._space, await run_call(call))

    async def status(self) -> MailboxStatus:
        """Return the queue's settings and its counts across all runs."""
        return await run_call(self._fetch_status())

    async def receive(
        self, *, wait_ms: float = 0, lease_seconds: int | None = None, include_descendants: bool = False
    ) -> Delivery | None:
        """Lease the next message or task of this run.

        Args:
            wait_ms: How long to wait if none is ready, in milliseconds. Capped at 30,000.
            lease_seconds: The lease duration, from 1 to 3600. If the lease expires, the cluster redelivers the item.
                By default, it is 30 seconds, or two minutes while the cluster is slow.
            include_descendants: Whether to receive from this run's descendants too.

        Returns:
            The delivery, or `None` if nothing was ready within `wait_ms`.

        Raises:
            StoppedError: The run has ended.
        """
        call = self._receive(False, lease_seconds, wait_ms, include_descendants)
        received = await run_call(call, return_abandoned)
        return None if received is None else Delivery(received)

    async def admit(
        self, *, lease_seconds: int | None = None, wait_ms: float = 0, include_descendants: bool = False
    ) -> AdmittedWork | None:
        """Lease the next task whose required resources are available, and acquire them atomically.

        The arguments and errors are those of `receive`.

        Returns:
            The task and its delivery, or `None` if no task could start within `wait_ms`.
        """
        call = self._receive(True, lease_seconds, wait_ms, include_descendants)
        received = await run_call(call, return_abandoned)
        if received is None:
            return None
        return AdmittedWork(TaskTicket(self._space, received.message["taskId"]), Delivery(received))

    async def consume(
        self,
        handler: Callable[[Any, Delivery], object],
        *,
        concurrency: int = 1,
        lease_seconds: int | None = None,
        wait_ms: float = WAIT_MS,
        shutdown_timeout: float = SHUTDOWN_SECONDS,
        stop_event: Event | None = None,
        on_error: OnError | None = None,
        admit: bool = False,
        include_descendants: bool = False,
        reuse_threads: bool = False,
    ) -> None:
        """Call `handler(data, delivery)` for each message or task, until the run ends or `stop_event` is set.

        The client renews each lease while its handler runs, and completes the delivery when the handler returns. The
        return value is ignored: to record a result, call `delivery.complete` in the handler. If the handler raises, the
        delivery is retried, or paused by `RetryLater`. If the lease is lost, an async handler is cancelled.

        Args:
            handler: An async function, or a synchronous function, which runs in a thread.
            concurrency: The maximum number of handlers that run at once.
            lease_seconds: As for `receive`.
            wait_ms: The longest duration of a long poll, in milliseconds. Capped at 30,000.
            shutdown_timeout: Seconds to wait for running handlers when stopping. Unfinished deliveries then return to
                the queue without using an attempt.
            stop_event: An `asyncio.Event` or `threading.Event` that stops the consumer.
            on_error: Called as `on_error(error, delivery)` when the handler raises. It can call `delivery.reject` to
                prevent the retry.
            admit: Whether to use `admit` instead of `receive`.
            include_descendants: Whether to consume from this run's descendants too.
            reuse_threads: Whether a synchronous handler may run in the thread of an earlier delivery, as in `serve`.

        Raises:
            ConfigError: `concurrency` is not a positive integer.
            RunstateError: Polling failed permanently, for example with `AuthError`, or a `budget`, `limit` or `slots`
                decorator on the handler is misconfigured.
        """
        locate = partial(self._locate, admit, lease_seconds, wait_ms, include_descendants)
        consumer = _MailboxConsumer(
            self._name or str(self._id), concurrency, locate, handler, on_error, reuse_threads=reuse_threads
        )
        await consumer.run(stop_event, shutdown_timeout)

    async def _resolve_id(self) -> str:
        return self._id if self._id is not None else await mailbox_id(self._space, str(self._name))

    async def _send(self, data: Any, deadline: Moment | None, **more: Any) -> Sent:
        more["deadline"] = to_rfc3339(deadline, "deadline")
        body = {"scopeId": self.scope_id, "payload": data, **drop_none(**more)}
        path = f"/mailboxes/{quote_segment(await self._resolve_id())}/messages"
        return cast(Sent, (await self._space.request("POST", path, body)).body)

    async def _submit(self, task_input: Any, key: str, deadline: Moment | None, **more: Any) -> str:
        body = {
            "scopeId": self.scope_id,
            "mailboxId": await self._resolve_id(),
            "taskKey": key,
            "input": task_input,
            **drop_none(deadline=to_rfc3339(deadline, "deadline"), **more),
        }
        return str((await self._space.request("POST", "/tasks", body)).body["taskId"])

    async def _receive(
        self, admission: bool, lease_seconds: int | None, wait_ms: float, descendants: bool
    ) -> LeasedMessage | None:
        return await receive(await self._locate(admission, lease_seconds, wait_ms, descendants))

    async def _locate(self, admission: bool, lease_seconds: int | None, wait_ms: float, descendants: bool) -> Source:
        queue_id = await self._resolve_id()
        return Source(self._space.pin(), self.scope_id, queue_id, admission, lease_seconds, wait_ms, descendants)

    async def _fetch_status(self) -> MailboxStatus:
        path = f"/mailboxes/{quote_segment(await self._resolve_id())}"
        return cast(MailboxStatus, queue_settings((await self._space.request("GET", path)).body))

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._space, self.scope_id, self._name, self._id)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._name or self._id!r}>"


def _blocking_delivery(delivery: Delivery | None) -> BlockingDelivery | None:
    return None if delivery is None else BlockingDelivery(delivery._received)


def _blocking_work(work: AdmittedWork | None) -> BlockingAdmittedWork | None:
    if work is None:
        return None
    return BlockingAdmittedWork(BlockingTaskTicket(work.task), BlockingDelivery(work.delivery._received))


class BlockingMailboxRef(Blocking[MailboxRef]):
    """Blocking version of `MailboxRef`."""

    scope_id: str

    send = blocking(MailboxRef.send)
    submit = blocking(MailboxRef.submit, BlockingTaskTicket)
    status = blocking(MailboxRef.status)
    receive = blocking(MailboxRef.receive, _blocking_delivery)
    admit = blocking(MailboxRef.admit, _blocking_work)

    def consume(
        self,
        handler: Callable[[Any, Any], object],
        *,
        concurrency: int = 1,
        lease_seconds: int | None = None,
        wait_ms: float = WAIT_MS,
        shutdown_timeout: float = SHUTDOWN_SECONDS,
        stop_event: Event | None = None,
        on_error: OnError | None = None,
        admit: bool = False,
        include_descendants: bool = False,
        reuse_threads: bool = False,
    ) -> None:
        """Blocking version of `MailboxRef.consume`.

        A synchronous handler runs in its own thread and receives a `BlockingDelivery`. It cannot be cancelled, so it
        must check `delivery.signal`. An async handler runs on an event loop in this thread and receives a `Delivery`.
        If a synchronous handler returns an awaitable, as a lambda around an async function does, that loop awaits it.
        """
        mailbox = self._handle
        locate = partial(mailbox._locate, admit, lease_seconds, wait_ms, include_descendants)
        consumer = _BlockingMailboxConsumer(
            mailbox._name or str(mailbox._id), concurrency, locate, handler, on_error, reuse_threads=reuse_threads
        )
        run_coroutine(consumer.run(stop_event, shutdown_timeout))


class _MailboxConsumer(Consumer):
    """Holds each `Delivery` in a `with` block around its handler. A handler error fails only that delivery."""

    def __init__(
        self,
        name: str,
        concurrency: int,
        locate: Callable[[], Awaitable[Source]],
        handler: Callable[..., Any],
        on_error: OnError | None,
        *,
        reuse_threads: bool = False,
    ) -> None:
        super().__init__(name, concurrency, reuse_threads=reuse_threads)
        self._locate, self._handler, self._on_error = locate, handler, on_error

    async def locate(self) -> Source:
        return await self._locate()

    async def process(self, received: LeasedMessage, job: JobContext) -> None:
        delivery = Delivery(received)
        handler = self._handler if is_async(self._handler) else partial(call_and_close, self._handler)
        with _reporting_failure(delivery):
            async with delivery:
                try:
                    with _track_handler(self._handler, job):
                        await await_handler(invoke(handler, delivery.data, delivery, threads=self._threads))
                except Exception as error:
                    if self._on_error is not None and classify(error).job != "postpone":
                        with _guard_on_error(error):
                            if inspect.isawaitable(said := self._on_error(error, delivery)):
                                await said
                    raise


class _BlockingMailboxConsumer(_MailboxConsumer):
    """Runs a synchronous handler and its `with` block in a thread, and passes it a `BlockingDelivery`."""

    async def process(self, received: LeasedMessage, job: JobContext) -> None:
        if is_async(self._handler):
            await super().process(received, job)
            return
        loop = asyncio.get_running_loop()
        try:
            await run_in_thread(partial(call_and_close, self._process_blocking, received, job, loop), self._threads)
        except asyncio.CancelledError as error:
            await run_async(received.give_up(error), shield=True)
            raise

    def _process_blocking(self, received: LeasedMessage, job: JobContext, loop: asyncio.AbstractEventLoop) -> None:
        delivery = BlockingDelivery(received)
        with _reporting_failure(delivery), delivery:
            try:
                with _track_handler(self._handler, job):
                    call_handler(loop, self._handler, delivery.data, delivery)
            except Exception as error:
                if self._on_error is not None and classify(error).job != "postpone":
                    with _guard_on_error(error):
                        resolve_awaitable(self._on_error(error, delivery), loop)
                raise


@contextmanager
def _track_handler(handler: Callable[..., Any], job: JobContext) -> Iterator[None]:
    try:
        with call_tracking.CallTracker().watching(job.signal), call_tracking.calling(handler):
            yield
    except Exception as error:
        if classify(error).job == "return":
            job.preempt()
        raise
    job.note_returned()


@contextmanager
def _guard_on_error(error: Exception) -> Iterator[None]:
    """Guard a call of `on_error`, whose own exception must neither hide a refusal nor count as one.

    A refusal is an error that returns its delivery without using an attempt. See `_core.work.verdicts`.
    """
    refused = classify(error).job == "return"
    try:
        yield
    except Exception as raised:
        if not refused:
            with call_tracking.RUNNING:
                raise
        report("the on_error callback raised an exception", raised)


@contextmanager
def _reporting_failure(delivery: DeliveryView) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if (verdict := classify(error)).job == "return":
            raise verdict.blamed from verdict.blamed.__cause__
        if verdict.job != "postpone" and not delivery.is_lost:  # the lease renewer logs lost leases
            report(f"{delivery!r} failed: {format_error(error)}", error)
