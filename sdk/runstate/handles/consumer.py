"""The consumers behind `MailboxRef.consume`, which hold each delivery in a `with` block around its handler.

A "refusal" is an error that returns its delivery without using an attempt. See `_core.work.verdicts`.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from runstate._core.runtime.loop import run_async
from runstate._core.runtime.reporting import report
from runstate._core.runtime.threads import invoke, is_async, resolve_awaitable, run_in_thread
from runstate._core.work import call_tracking
from runstate._core.work.deliveries import LeasedMessage, Source, format_error
from runstate._core.work.job_context import JobContext
from runstate._core.work.verdicts import classify
from runstate.handles.deliveries import BlockingDelivery, Delivery, DeliveryView
from runstate.queues.worker.consumer import Consumer
from runstate.queues.worker.django import call_and_close
from runstate.queues.worker.handlers import await_handler, call_handler

OnError = Callable[[BaseException, Any], object]


class MailboxConsumer(Consumer):
    """Passes a `Delivery` to the handler. A handler error fails only that delivery."""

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


class BlockingMailboxConsumer(MailboxConsumer):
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
    """Guard a call of `on_error`, whose own exception must neither hide a refusal nor count as one."""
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
