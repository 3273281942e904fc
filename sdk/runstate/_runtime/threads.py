"""Plain functions of users, called from asynchronous code: each in a thread of its own.

A pool of threads would let only so many run at once, whoever waits for whom; and a thread that never ends must not keep
its process from ending.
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
    """What it returns or raises. When this is cancelled the thread goes on, and what becomes of it is forgotten."""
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
