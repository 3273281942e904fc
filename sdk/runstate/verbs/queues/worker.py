"""The worker behind `serve`: admit jobs and run their handlers. `attempt` records the outcomes.

A worker polls a queue only while it can start a job immediately. Async handlers run on the worker's event loop, and
each synchronous handler runs in its own thread. A graceful shutdown waits for handlers that still hold their lease. A
forced shutdown cancels them and returns their jobs to the queue.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from functools import partial
from typing import Any

from runstate._operations import call_tracking
from runstate._operations.consuming.deliveries import LeasedMessage, Source
from runstate._operations.consuming.refusals import is_refusal
from runstate._operations.lease_guard import is_async
from runstate._runtime.loop import run_async
from runstate._runtime.sync_bridge import resolve_awaitable
from runstate._values import payloads
from runstate.handles.consumer import consume
from runstate.signals import AnyOf, Flag, Signal
from runstate.verbs.calls.hooks import BLOCKING_LEASES, call_with_hooks, call_with_hooks_async
from runstate.verbs.jobs import Address
from runstate.verbs.once.decorator import REOPENED
from runstate.verbs.queues.attempt import Attempt
from runstate.verbs.queues.handler_thread import HandlerThread
from runstate.verbs.queues.queue import Queue

WAIT_MS = 25_000  # duration of each long poll for a job


async def serve(queues: Sequence[tuple[Queue[Any, Any], int]], stop: Flag) -> None:
    """Serve queues until all their runs have ended or `stop` is set.

    The first cancellation acts like `stop`. Cancellation after that returns the running jobs immediately. An error that
    keeps one queue from being served stops all of them and is raised.

    Args:
        queues: Each queue with its concurrency.
        stop: Requests a graceful shutdown.
    """
    served: set[str] = set()
    serving = [asyncio.ensure_future(_serve(queue, concurrency, stop, served)) for queue, concurrency in queues]
    try:
        await asyncio.wait(serving, return_when=asyncio.FIRST_EXCEPTION)
        stop.set()
        await asyncio.wait(serving)
    except asyncio.CancelledError:
        if not stop.is_set():
            stop.set()
            await asyncio.wait(serving)
        raise
    finally:
        for task in serving:
            task.cancel()
        await asyncio.wait(serving)
    for task in serving:
        task.result()


async def _serve(queue: Queue[Any, Any], concurrency: int, stop: Signal, served: set[str]) -> None:
    """Serve one queue, and add its ID to `served`."""
    run = queue.run
    address: Address  # as of the last poll

    async def locate() -> Source:
        nonlocal address
        address = await queue.address()
        served.add(address.mailbox_id)
        return Source(
            run.space.pin(),
            address.run.id,
            address.mailbox_id,
            admission=True,
            lease_seconds=queue.settings.lease_seconds,
            wait_ms=WAIT_MS,
            descendants=True,
        )

    async def do(received: LeasedMessage) -> None:
        if "retryOf" in received.message and received.message["attempt"] == 1:
            REOPENED.set(set())
        attempt = Attempt(queue, received, address)
        BLOCKING_LEASES.set(attempt.blocking_leases)
        await _run_job(queue, received, attempt, AnyOf([stop, run.signal]))

    await consume(
        locate,
        do,
        concurrency=concurrency,
        shutdown_timeout=math.inf,
        stop_event=stop,
        served=served,
        on_stopped=run.mark_stopped,
        was_purged=run.note_if_purged,
    )


async def _run_job(queue: Queue[Any, Any], received: LeasedMessage, attempt: Attempt, ending: Signal) -> None:
    """Run one job. A handler error is reported, and a refusal is raised to the consumer."""
    run, handler, payload = queue.run, queue.handler, received.message["payload"]
    assert handler is not None
    store, loop = received.space.session.config.payload_store, asyncio.get_running_loop()

    def plain() -> Any:
        input = attempt.decode_input(payloads.unpack(store, payload))
        with call_tracking.calling(handler) as returned:
            return returned(resolve_awaitable(handler(input), loop))

    async def coroutine() -> Any:
        input = attempt.decode_input(await payloads.aunpack(store, payload))
        with call_tracking.calling(handler) as returned:
            return returned(await handler(input))

    try:
        if is_async(handler):
            await call_with_hooks_async(run, attempt, coroutine)
        else:
            await HandlerThread(received, partial(call_with_hooks, run, attempt, plain)).wait(ending)
    except BaseException as error:
        await run_async(attempt.give_up(error), shield=True)
        if not isinstance(error, Exception) or is_refusal(error):
            raise
        if not received.lease.is_lost:  # the lease renewer logs lost leases
            attempt.report(error)
        _drop_tracebacks(error)


def _drop_tracebacks(error: BaseException | None) -> None:
    """Free a failed handler's local variables now, because an open stream among them keeps its slot.

    They are part of a reference cycle, and an idle worker may not collect garbage for a long time.
    """
    if error is not None and error.__traceback__ is not None:
        error.__traceback__ = None
        _drop_tracebacks(error.__cause__)
        _drop_tracebacks(error.__context__)
