"""Warn of an asyncio task that has called a model for a job, and then outlives that job's attempt.

A task keeps the context of its creator. If the first job starts a worker task that later jobs use too, their model
calls go to the first job's history, stream and bill. The SDK sees only how long a task lives, not whose work it does.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Iterable
from contextvars import Context
from typing import Any

from runstate._runtime.reporting import report_once
from runstate.signals import call_in


def watch_model_callers(callers: Iterable[object], job_id: str, seconds: float) -> None:
    """Call this when a handler has ended. The tasks among its callers then have `seconds` to end too."""
    for task in list(callers):
        if isinstance(task, asyncio.Task) and not task.done():
            loop = task.get_loop()
            # In the caller's context, the timer would keep the job in memory.
            Context().run(call_in, loop, loop.call_later, seconds, _warn_if_running, weakref.ref(task), job_id)


def _warn_if_running(reference: weakref.ref[asyncio.Task[Any]], job_id: str) -> None:
    if (task := reference()) is None or task.done():
        return
    name = getattr(task.get_coro(), "__qualname__", task.get_name())
    report_once(
        f"the task of {name!r} has called a model for job {job_id}, and has outlived that job's attempt. If it works "
        "for other jobs too, their calls go to this job's stream, history and bill. Pass it work with "
        "`runstate.acall_through`, or end it before the handler does.",
        ("shared task", name),
    )
