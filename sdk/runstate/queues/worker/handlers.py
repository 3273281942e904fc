"""Call a user's handler, so that whatever it raises by itself is an ordinary exception and fails only its attempt."""

from __future__ import annotations

import asyncio
import inspect
import os
from collections.abc import Awaitable, Callable
from typing import Any, NoReturn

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
