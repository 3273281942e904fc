"""`serve`: workers. Each queue is asked for a job only while there is room to begin with it at once.

Handlers that are coroutine functions run on the loop of whom serves, plain ones in threads of their own. What runs when
serving ends is finished first, as long as it still holds its job; whoever is in more of a hurry cancels that too, and
the jobs are handed back for others.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Sequence
from typing import Any

from runstate.errors import StoppedError
from runstate.finishing import finished
from runstate.handles import starts
from runstate.handles.blocks import is_async
from runstate.handles.consuming import consume
from runstate.handles.receiving import Received, receive
from runstate.handles.refusals import is_refusal
from runstate.loop import awaited
from runstate.signals import AnyOf, Flag, Signal
from runstate.threads import in_thread
from runstate.verbs.attempts import Attempt
from runstate.verbs.queues import Queue
from runstate.verbs.turns import take, take_async

WAIT_MS = 25_000  # for which the server keeps a worker in line

logger = logging.getLogger("runstate")


async def serve(queues: Sequence[tuple[Queue[Any, Any], int]], stop: Flag) -> None:
    """Until the runs of all queues have ended, or `stop` is set. queues: each with how many jobs at once.

    Raises what keeps a queue from being served. Cancelled, it ends as with `stop`; cancelled after that, at once.
    """
    serving = [asyncio.ensure_future(_serve(queue, room, stop)) for queue, room in queues]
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


async def _serve(queue: Queue[Any, Any], room: int, stop: Signal) -> None:
    run = queue.run

    async def next_job() -> Received | None:
        try:
            address = await queue.address()
            return await receive(
                run.space,
                address.scope_id,
                address.mailbox_id,
                admission=True,
                lease_seconds=queue.settings.lease_seconds,
                wait_ms=WAIT_MS,
                descendants=True,
            )
        except StoppedError as error:
            run.stopped(error)
            raise

    async def do(received: Received) -> None:
        await _do(queue, received, AnyOf([stop, run.signal]))

    await consume(next_job, do, concurrency=room, shutdown_timeout=math.inf, stop_event=stop)


async def _do(queue: Queue[Any, Any], received: Received, ending: Signal) -> None:
    """One job. A failure belongs to it, not to the worker; a refusal is raised to the consumer."""
    run, handler, input = queue.run, queue.handler, received.message["payload"]
    assert handler is not None
    attempt, loop = Attempt(queue, received), asyncio.get_running_loop()

    def plain() -> Any:
        with starts.calling(handler) as returned:
            return returned(finished(handler(input), loop))

    async def coroutine() -> Any:
        with starts.calling(handler) as returned:
            return returned(await handler(input))

    try:
        if is_async(handler):
            await take_async(run, attempt, coroutine)
        else:
            await _unless_lost(in_thread(lambda: take(run, attempt, plain)), received, ending)
    except BaseException as error:
        if is_refusal(error):
            received.interrupt()
        await awaited(received.give_up(error), insist=True)  # unless that was done
        if not isinstance(error, Exception) or is_refusal(error):
            raise
        if not received.hold.is_lost:  # of which the leases tell
            what = f"{received.hold.what} of queue {queue.name!r}, attempt {received.message['attempt']}"
            logger.warning("%s: %s: %s", what, type(error).__name__, error, exc_info=True)


async def _unless_lost(thread: Awaitable[None], received: Received, ending: Signal) -> None:
    """Wait for a handler in a thread. Nothing can end it, so one that has lost its job keeps no worker from ending."""

    async def in_vain() -> None:
        await ending.wait()
        await received.hold.signal.wait()

    working, hopeless = asyncio.ensure_future(thread), asyncio.ensure_future(in_vain())
    try:
        await asyncio.wait([working, hopeless], return_when=asyncio.FIRST_COMPLETED)
        if working.done():
            working.result()
    finally:
        working.cancel()
        hopeless.cancel()
