"""Detect a thread that has lost its request, because Python does not pass context variables on to new threads.

Async tasks and `asyncio.to_thread` inherit the context in which the SDK was imported, so they are never suspected. The
request threads of a web server are, if they work in the default run in a program that has `use`.
"""

from __future__ import annotations

import threading
from contextvars import ContextVar

from runstate._operations.durable.routines import RUNNING
from runstate._operations.job_context import JOB
from runstate._runtime.reporting import report_once

REMEDY = "Start the thread with `asyncio.to_thread` or `pool.submit(contextvars.copy_context().run, function)`."

_INHERITED = ContextVar("runstate_inherited", default=False)
_INHERITED.set(True)


def warn_if_stray(message: str) -> None:
    """Log a warning, once, if this thread started with an empty context."""
    if not _INHERITED.get() and JOB.get() is None and threading.current_thread() is not threading.main_thread():
        report_once(message)


def warn_if_unrecorded(what: str) -> None:
    """Warn of a call without a history, if the caller may be a thread of a durable job."""
    if RUNNING:
        warn_if_stray(
            f"{what} is not recorded, because its thread belongs to no job. If a durable job started that thread, a "
            f"restart repeats the call. {REMEDY} If a framework starts it for a tool, pass thread_pools=True to the "
            "queue or agent, or define the tool with `async def`."
        )
