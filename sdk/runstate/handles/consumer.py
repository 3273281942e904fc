"""The consumer loop: receive a delivery for each free slot, and hold it until its handler ends.

A consumer has at most one long poll open, whatever its concurrency. When asked to stop, it takes no new deliveries and
waits for running handlers. Deliveries that outlast the shutdown timeout go back to the queue without using an attempt.
So do all deliveries of a consumer that is cancelled, and those that wait for a task which only this worker might start.

A "refusal" is an error from a `budget`, `limit` or `slots` decorator that kept the handler from starting. See
`runstate._operations.consuming.refusals`.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Set
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from typing import Any

from runstate._operations import call_tracking, deadlocks
from runstate._operations.billing import charges
from runstate._operations.consuming.deliveries import HANDLING, LeasedMessage, Source, withdraw_all
from runstate._operations.consuming.intake import Intake
from runstate._operations.consuming.refusals import Backoff, is_refusal, is_temporary
from runstate._operations.lease_guard import invoke
from runstate._runtime.loop import private_loop, run_async
from runstate._runtime.reporting import report
from runstate._runtime.shutdown import Event, forward_event
from runstate._runtime.sync_bridge import resolve_awaitable
from runstate._runtime.threads import run_in_thread
from runstate.errors import NotFoundError, RunstateError, StoppedError
from runstate.handles.deliveries import BlockingDelivery, Delivery, DeliveryView
from runstate.signals import Flag, call_in
from runstate.units import Duration, check_count, parse_duration

CANCEL_GRACE_SECONDS = 5.0  # for a cancelled handler to clean up
CHARGE_WAIT_SECONDS = 1.0  # how long a shutdown waits for the budget charges of unfinished work
STARVED_SECONDS = 10.0  # how long a shutdown lets other workers start the tasks that a handler waits for

OnError = Callable[[BaseException, Any], object]


def return_abandoned(received: LeasedMessage | None) -> None:
    """Return a delivery to its queue because the caller was cancelled. Runs on the private loop."""
    if received is not None:
        private_loop().spawn(received.withdraw())


async def consume(
    locate: Callable[[], Coroutine[Any, Any, Source]],
    work: Callable[[LeasedMessage], Coroutine[Any, Any, None]],
    *,
    concurrency: int,
    shutdown_timeout: Duration,
    stop_event: Event | None,
    served: Set[str] = frozenset(),
    on_stopped: Callable[[StoppedError], object] = lambda _: None,
    was_purged: Callable[[NotFoundError], bool] = lambda _: False,
) -> None:
    """Process deliveries until `stop_event` is set or the run ends.

    Args:
        locate: Returns what to poll, on the private loop.
        work: Processes one delivery. It may raise only cancellations and refusals.
        concurrency: The maximum number of concurrent `work` calls that occupy a slot.
        shutdown_timeout: Seconds to wait for running calls after polling has stopped.
        stop_event: Requests a graceful shutdown.
        served: The IDs of the other queues that stop with this one.
        on_stopped: Called on the private loop when a poll finds that the run has ended.
        was_purged: Returns whether a poll failed because the run was purged, which ends the consumer like its end.
    """
    check_count(concurrency, "concurrency")
    if isinstance(shutdown_timeout, (str, timedelta)):  # numbers include infinity, which is not a duration
        shutdown_timeout = parse_duration(shutdown_timeout, "shutdown_timeout")
    loop, stop = asyncio.get_running_loop(), Flag()
    working: dict[asyncio.Task[None], LeasedMessage] = {}
    backoff = Backoff()
    fatal: list[RunstateError] = []
    unpaid: set[charges.Bill] = set()

    async def do(received: LeasedMessage) -> None:
        charges.UNPAID.set(unpaid)
        HANDLING.set(received)
        try:
            with deadlocks.observing(received.lease, received.on_blocked):
                await work(received)
        except RunstateError as refusal:
            if is_temporary(refusal):
                backoff.note_refusal(received.lease.label, refusal)
            else:
                fatal.append(refusal)
                stop.set()
        else:
            backoff.reset()

    def finished(task: asyncio.Task[None]) -> None:
        received = working.pop(task)
        if not received.slot_released:
            private_loop().post(received.release_slot)

    def stopping() -> bool:
        return stop.is_set() or (stop_event is not None and stop_event.is_set())

    def allowed() -> int:
        if stopping() or backoff.due:
            return 0
        return 1 if backoff.probing else concurrency

    intake = Intake(locate, concurrency, allowed)

    async def next_batch() -> list[LeasedMessage]:
        try:
            return await intake.next()
        except StoppedError as error:
            on_stopped(error)
            raise
        except NotFoundError as error:
            if was_purged(error):
                raise StoppedError("the run has been purged") from error
            raise

    async def take() -> None:
        while not stopping():
            await backoff.wait()
            try:
                batch = await run_async(next_batch(), withdraw_all)
            except StoppedError:
                return
            # Only now, so that the leases expire if this loop is blocked and cannot start the handlers.
            private_loop().post(partial(_keep_renewing, batch))
            for received in batch:
                received.renewed_by_consumer = True
                task = loop.create_task(do(received))
                working[task] = received
                task.add_done_callback(finished)

    taking = loop.create_task(take())
    remove = stop.add_callback(lambda: call_in(loop, taking.cancel))
    try:
        async with forward_event(stop_event, stop):
            await asyncio.wait([taking])
        if working:
            returning = loop.create_task(_return_starved(working, served))
            try:
                await asyncio.wait(working, timeout=shutdown_timeout)
            finally:
                returning.cancel()
    finally:
        remove()
        left = dict(working)
        for received in left.values():
            received.interrupt()
        try:
            if unpaid:  # charge first: returning a job frees its reservation for other workers
                taking.cancel()
                paying = loop.create_task(run_async(charges.pay_unfinished(unpaid), shield=True))
                await asyncio.wait([paying], timeout=CHARGE_WAIT_SECONDS)
                paying.cancel()  # the charges continue on the private loop
        finally:
            await _cancel_and_wait([taking, *left])
        for received in left.values():  # includes handlers that never started or that ignore cancellation
            await run_async(received.give_up(asyncio.CancelledError()), shield=True)
    if fatal:
        raise fatal[0]
    if not taking.cancelled():
        taking.result()


def _keep_renewing(batch: Iterable[LeasedMessage]) -> None:
    for received in batch:
        received.keep_renewing()


async def _return_starved(working: Mapping[asyncio.Task[None], LeasedMessage], served: Set[str]) -> None:
    """During a shutdown, cancel the handlers that keep waiting for tasks which this worker no longer takes."""
    before: set[asyncio.Task[None]] = set()
    while True:
        starved = {task for task, received in working.items() if received.pending_in & {received.queue_id, *served}}
        for task in starved & before:
            received = working[task]
            report(f"returning {received.lease.label} to its queue, because it waits for jobs that no worker has taken")
            received.interrupt()
            task.cancel()
        before = starved - before
        await asyncio.sleep(STARVED_SECONDS)


async def _cancel_and_wait(tasks: Iterable[asyncio.Task[None]]) -> None:
    left = [task for task in tasks if not task.done()]
    for task in left:
        task.cancel()
    if left:
        await asyncio.wait(left, timeout=CANCEL_GRACE_SECONDS)


async def handle(received: LeasedMessage, handler: Callable[..., Any], on_error: OnError | None) -> None:
    """Run the handler of an async consumer on one delivery. A handler error fails only that delivery."""
    delivery, received.from_consumer = Delivery(received), True
    try:
        async with delivery:
            try:
                with _track_handler(handler, received):
                    await invoke(handler, delivery.data, delivery)
            except Exception as error:
                with _guard_on_error(error):
                    if on_error is not None and inspect.isawaitable(said := on_error(error, delivery)):
                        await said
                raise
            received.work_done = True
    except Exception as error:
        _log_or_raise(delivery, error)


async def handle_in_thread(received: LeasedMessage, handler: Callable[..., Any], on_error: OnError | None) -> None:
    """Like `handle`, but run a blocking handler in a thread. An awaitable result is awaited on this loop."""
    loop = asyncio.get_running_loop()

    def work() -> None:
        delivery = BlockingDelivery(received)
        try:
            with delivery:
                try:
                    with _track_handler(handler, received):
                        resolve_awaitable(handler(delivery.data, delivery), loop)
                except Exception as error:
                    if on_error is not None:
                        with _guard_on_error(error):
                            resolve_awaitable(on_error(error, delivery), loop)
                    raise
                received.work_done = True
        except Exception as error:
            _log_or_raise(delivery, error)

    try:
        await run_in_thread(work)
    except asyncio.CancelledError as error:
        await run_async(received.give_up(error), shield=True)
        raise


@contextmanager
def _track_handler(handler: Callable[..., Any], received: LeasedMessage) -> Iterator[None]:
    try:
        with call_tracking.Progress().watching(received.lease.signal), call_tracking.calling(handler):
            yield
    except RunstateError as error:
        if is_refusal(error):
            received.interrupt()
        raise


@contextmanager
def _guard_on_error(error: Exception) -> Iterator[None]:
    """Guard a call of `on_error`, whose own exception must neither hide a refusal nor count as one."""
    refused = is_refusal(error)
    try:
        yield
    except Exception as raised:
        if not refused:
            with call_tracking.RUNNING:
                raise
        report("the on_error callback raised an exception", raised)


def _log_or_raise(delivery: DeliveryView, error: Exception) -> None:
    if is_refusal(error):
        raise error
    if not delivery.is_lost:  # the lease renewer logs lost leases
        report(f"{delivery!r} failed: {type(error).__name__}: {error}", error)
