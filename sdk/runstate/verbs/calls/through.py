"""Keep work in its job while it passes through a queue or a pool that several jobs share.

Such a queue runs all work in one context: that of the job which happened to start its worker, or none. It would also
get the interrupts that are meant for a job's handler, and its worker would end with them.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextvars import copy_context
from typing import Any, TypeVar

from runstate._runtime.threads import is_async, wait_until_done
from runstate.errors import ConfigError
from runstate.signals import Flag, wait_async

T = TypeVar("T")


def call_through(enqueue: Callable[[Callable[[], None]], object], work: Callable[[], T]) -> T:
    """Run work through a queue or a pool that several jobs share, and return its result.

    The work belongs to the caller's job and run, in whichever thread the queue runs it. Its errors and interrupts go to
    the caller, so the queue's worker continues.

    Args:
        enqueue: Gets a task, which the queue must call once. The task returns None.
        work: A function without arguments.

    Raises:
        ConfigError: An argument is not a function, or `work` is asynchronous.

    Example:
        reply = runstate.call_through(pool.submit, lambda: client.responses.create(**request))
    """
    _check_functions("call_through", enqueue, work)
    if is_async(work):
        raise ConfigError("call_through: the work is asynchronous; use `await runstate.acall_through(...)`")
    context = copy_context()
    outcome: Future[T] = Future()

    def task() -> None:
        try:
            outcome.set_result(context.run(work))
        except BaseException as error:
            outcome.set_exception(error)

    queued = enqueue(task)
    if isinstance(queued, Future):  # a pool that shuts down cancels the tasks that it has not started
        wait_until_done(queued)
        queued.result()
    wait_until_done(outcome)
    return outcome.result()


async def acall_through(
    enqueue: Callable[[Callable[[], Awaitable[None]]], object], work: Callable[[], Awaitable[T]]
) -> T:
    """Async version of `call_through`. The queue must await the task, and `enqueue` can be an async function.

    The work runs on the caller's event loop while the queue awaits the task. Cancelling the caller cancels the work.

    Example:
        reply = await runstate.acall_through(tasks.put, lambda: client.responses.create(**request))
    """
    _check_functions("acall_through", enqueue, work)
    started = Flag()
    ended = Flag()

    async def run_in_turn() -> T:
        await wait_async(started, None)
        return await work()

    async def task() -> None:
        started.set()
        await wait_async(ended, None)

    running = asyncio.ensure_future(run_in_turn())
    running.add_done_callback(lambda _: ended.set())
    try:
        if inspect.isawaitable(queued := enqueue(task)):
            await queued
        return await running
    finally:
        running.cancel()


def _check_functions(verb: str, *functions: Any) -> None:
    for function in functions:
        if not callable(function):
            raise ConfigError(f"{verb}: expected a function, not {function!r:.80}; write `lambda:` before a call")
