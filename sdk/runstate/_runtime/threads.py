"""Call a user's synchronous function from async code, in a thread of its own.

A thread pool would limit concurrency, and deadlock when running functions wait for one that is still queued. The
threads are daemons, so that a function that never returns cannot block process exit.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextvars import copy_context
from typing import Any, TypeVar

from runstate.signals import call_in

T = TypeVar("T")


async def run_in_thread(call: Callable[[], T]) -> T:
    """Run `call` in a new thread and return its result.

    If the caller is cancelled, the thread continues and its outcome is discarded.
    """
    loop, context = asyncio.get_running_loop(), copy_context()
    outcome: asyncio.Future[tuple[Any, BaseException | None]] = loop.create_future()

    def settle(value: Any, error: BaseException | None) -> None:
        if not outcome.done():
            outcome.set_result((value, error))

    def run() -> None:
        try:
            value = context.run(call)
        except BaseException as error:
            call_in(loop, settle, None, error)
        else:
            call_in(loop, settle, value, None)

    threading.Thread(target=run, name="runstate-work", daemon=True).start()
    value, error = await outcome
    if error is not None:
        raise error
    return value  # type: ignore[no-any-return]
