"""Keep work in its job while it takes its turn in a queue or a pool that several jobs share.

Such a queue runs all tasks in one context: that of the job which happened to start its worker, or none. It would also
get the interrupts that are meant for a job's handler. So the caller runs the work, and the queue's task only holds a
slot meanwhile.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from typing import Any

from runstate._core.runtime.signals import call_in, wait_async, wait_blocking
from runstate._core.runtime.threads import is_async, wait_until_done
from runstate.durable.engine.queue_slots import QueueSlot
from runstate.durable.state.routines import ROUTINE, keeping_busy
from runstate.errors import ConfigError

_WAIT = "a wait in call_through"

_enqueuing: set[asyncio.Task[None]] = set()  # an event loop has only weak references to its tasks


def call_through[T](enqueue: Callable[[Callable[[], None]], object], work: Callable[[], T]) -> T:
    """Run work when a queue or a pool that several jobs share has a slot for it, and return its result.

    The work runs in the caller's thread, so it stays in the caller's job and run. The queue gets a task that lasts as
    long as the work does, or until that is interrupted. A replay takes no slot until the work makes a call that the
    history lacks.

    Args:
        enqueue: Gets the task, which the queue must call once. If the queue fails to start it, this call raises that
            error.
        work: A function without arguments.

    Raises:
        ConfigError: An argument is not a function, or `work` is asynchronous.

    Example:
        reply = runstate.call_through(pool.submit, lambda: client.responses.create(**request))
    """
    _check_functions("call_through", enqueue, work)
    if is_async(work):
        raise ConfigError("call_through: the work is asynchronous; use `await runstate.acall_through(...)`")

    def task() -> None:
        slot.granted.set()
        wait_blocking(slot.released, None)

    def add_task() -> None:
        try:
            if isinstance(queued := enqueue(task), Future):  # a pool that shuts down cancels its waiting tasks
                wait_until_done(queued)
                queued.result()
        except BaseException as error:
            slot.granted.set(error)

    # A limiter may call the task before `enqueue` returns, so that needs a thread.
    slot = QueueSlot(threading.Thread(target=add_task, daemon=True).start)
    with slot.held():
        if not _is_replaying():
            with keeping_busy(_WAIT):
                wait_blocking(slot.request(), None)
            slot.raise_if_refused()
        return work()


async def acall_through[T](
    enqueue: Callable[[Callable[[], Awaitable[None]]], object], work: Callable[[], Awaitable[T]]
) -> T:
    """Async version of `call_through`. The queue must await the task, and `enqueue` can be an async function.

    Example:
        reply = await runstate.acall_through(tasks.put, lambda: client.responses.create(**request))
    """
    _check_functions("acall_through", enqueue, work)
    loop = asyncio.get_running_loop()

    async def task() -> None:
        slot.granted.set()
        await wait_async(slot.released, None)

    async def add_task() -> None:
        try:
            if inspect.isawaitable(queued := enqueue(task)):
                await queued
        except Exception as error:
            slot.granted.set(error)

    def start() -> None:
        adding = loop.create_task(add_task())
        _enqueuing.add(adding)
        adding.add_done_callback(_enqueuing.discard)

    slot = QueueSlot(lambda: call_in(loop, start))
    with slot.held():
        if not _is_replaying():
            with keeping_busy(_WAIT):
                await wait_async(slot.request(), None)
            slot.raise_if_refused()
        return await work()


def _is_replaying() -> bool:
    if (routine := ROUTINE.get()) is None:
        return False
    with routine.execution.store.lock:
        return routine.replay.awaited is not None


def _check_functions(verb: str, *functions: Any) -> None:
    for function in functions:
        if not callable(function):
            raise ConfigError(f"{verb}: expected a function, not {function!r:.80}; write `lambda:` before a call")
