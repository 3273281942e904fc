"""Warn when a blocking call of the SDK stalls a worker's event loop.

Async handlers share that loop with the worker. While it is blocked, the worker starts no job, so a handler that waits
there for another job can wait forever. This is no error, because another worker may run that job.
"""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass, field

from runstate import _native
from runstate._runtime.reporting import report

PATIENCE_SECONDS = 5.0  # for a call that usually takes one round trip


@dataclass
class WorkerLoop:
    """The event loop of one queue's consumer. Create it on that loop."""

    queue_name: str
    thread_id: int = field(default_factory=_native.thread_id)
    warned: bool = False


WORKER_LOOP: ContextVar[WorkerLoop | None] = ContextVar("runstate_worker_loop", default=None)


def would_warn() -> bool:
    """Return whether a wait in this thread blocks the loop of a worker that has not reported that yet."""
    loop = WORKER_LOOP.get()
    return loop is not None and not loop.warned and loop.thread_id == _native.thread_id()


def warn_if_blocking(what: str, instead: str) -> None:
    """Warn if the caller, which is about to wait, is an async handler."""
    if would_warn() and (loop := WORKER_LOOP.get()) is not None:
        loop.warned = True
        report(
            f"an async handler of queue {loop.queue_name!r} blocks the worker's event loop with {what}. The worker "
            f"runs no other job meanwhile, and hangs if the handler waits for one. Use {instead}."
        )
