"""Detect a thread that has lost its request, because Python does not pass context variables on to new threads.

Async tasks and `asyncio.to_thread` inherit the context in which the SDK was imported, so they are never suspected. The
request threads of a web server are, if they work in the default run in a program that has `use`.
"""

from __future__ import annotations

import threading
from contextvars import ContextVar

from runstate._operations.job_context import JOB
from runstate._runtime.reporting import report_once

REMEDY = "Start the thread with `asyncio.to_thread` or `pool.submit(contextvars.copy_context().run, function)`."

_INHERITED = ContextVar("runstate_inherited", default=False)
_INHERITED.set(True)


def is_stray() -> bool:
    """Return whether this thread started with an empty context."""
    return not _INHERITED.get() and JOB.get() is None and threading.current_thread() is not threading.main_thread()


def warn_if_stray(message: str) -> None:
    """Log a warning, once, if this thread started with an empty context."""
    if is_stray():
        report_once(message)
