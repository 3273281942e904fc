"""Call a user's handler, so that nothing it does reaches another attempt.

Whatever a handler raises by itself becomes an ordinary exception, and fails only its attempt.

If the program has loaded Django, an attempt is treated as Django treats an ASGI request. The SDK never imports it.
Django's database connections belong to a thread. No two running attempts share a thread, and their connections are
closed when they end, so no attempt can inherit a broken connection or an open transaction.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, NoReturn

from runstate._core.runtime.reporting import report
from runstate._core.runtime.shutdown import raised_by_signal
from runstate._core.runtime.threads import resolve_awaitable
from runstate._core.work.job_context import JOB


class HandlerError(Exception):
    """The handler raised the `__cause__`, which is not an `Exception`. `sys.exit` raises one, for example."""


def call_handler(loop: asyncio.AbstractEventLoop, handler: Callable[..., Any], *arguments: Any) -> Any:
    """Call a synchronous handler in this thread. An awaitable result is awaited on `loop`."""
    process = os.getpid()
    try:
        value = handler(*arguments)
    except BaseException as error:
        _raise_failure(error, process)
    return resolve_awaitable(await_handler(value), loop) if inspect.isawaitable(value) else value


async def await_handler(work: Awaitable[Any]) -> Any:
    """Await an async handler. A cancellation by its consumer or by the loss of its lease propagates unchanged."""
    process = os.getpid()
    try:
        return await work
    except GeneratorExit:
        raise
    except BaseException as error:
        if isinstance(error, asyncio.CancelledError):
            await asyncio.sleep(0)  # a closing loop cancels all tasks at once, so let the consumer notice
            if (job := JOB.get()) is None or job.is_aborted:
                raise
        _raise_failure(error, process)


def _raise_failure(error: BaseException, process: int) -> NoReturn:
    if isinstance(error, Exception) or os.getpid() != process or raised_by_signal(error):  # a forked child may exit
        raise error
    raise HandlerError(f"the handler raised {error!r}").with_traceback(error.__traceback__) from error


# ------------------------------------------------------------------ Django


@asynccontextmanager
async def django_request() -> AsyncIterator[None]:
    """Give the block its own thread for `sync_to_async`, which Django's async queries use."""
    if _connections() is None:
        yield
        return
    asgiref = sys.modules["asgiref.sync"]
    async with asgiref.ThreadSensitiveContext():
        try:
            yield
        finally:
            await asgiref.sync_to_async(_close_connections)()


def call_and_close(call: Callable[..., Any], *arguments: Any) -> Any:
    """Make an attempt's call in its thread, and leave that thread without connections, because it may be reused."""
    try:
        return call(*arguments)
    finally:
        _close_connections()
        _forget_connections()


def _connections() -> Any:
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    return connections if connections is not None and sys.modules["django.conf"].settings.configured else None


def _close_connections() -> None:
    try:
        if (connections := _connections()) is not None:
            connections.close_all()
    except Exception as error:  # it must not replace the outcome of the work
        report("failed to close Django's database connections", error)


def _forget_connections() -> None:
    """Django does not reopen a connection that was closed inside an `atomic` block, so drop the thread's objects."""
    connections = _connections()
    for alias in connections or ():
        with suppress(AttributeError):  # this thread has not used it
            del connections[alias]
