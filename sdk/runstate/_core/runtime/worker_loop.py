"""Warn when a blocking call of the SDK stalls a worker's event loop.

Async handlers share that loop with the worker, and under `aserve` so does the rest of the program. While it is blocked,
the worker starts no job, so code that waits there for a job can wait forever. This is no error, because another worker
may run that job.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field

from runstate._core.runtime import native
from runstate._core.runtime.reporting import report

PATIENCE_SECONDS = 5.0  # for a call that usually takes one round trip


@dataclass(eq=False)
class WorkerLoop:
    """The event loop of one queue's consumer, or without a name that of `aserve`. Create it on that loop."""

    queue_name: str | None = None
    thread_id: int = field(default_factory=native.thread_id)
    warned: bool = False


WORKER_LOOP: ContextVar[WorkerLoop | None] = ContextVar("runstate_worker_loop", default=None)
_shared_loops: list[WorkerLoop] = []  # the program's other tasks do not inherit the worker's context


@contextmanager
def share_loop() -> Iterator[None]:
    """Note that a worker runs on the program's own event loop."""
    loop = WorkerLoop()
    _shared_loops.append(loop)
    try:
        yield
    finally:
        _shared_loops.remove(loop)


def would_warn() -> bool:
    """Return whether a wait in this thread blocks the loop of a worker that has not reported that yet."""
    loop = _loop_of_thread()
    return loop is not None and not loop.warned


def warn_if_in_handler(what: str, instead: str) -> None:
    """Warn if the caller, which may have to wait, is an async handler. Other code may only fetch a finished result."""
    if WORKER_LOOP.get() is not None:
        warn_if_blocking(what, instead)


def warn_if_blocking(what: str, instead: str) -> None:
    """Warn if the caller, which is about to wait, runs on a worker's event loop."""
    loop = _loop_of_thread()
    if loop is None or loop.warned:
        return
    loop.warned = True
    who = "code beside `aserve()`" if loop.queue_name is None else f"an async handler of queue {loop.queue_name!r}"
    report(
        f"{who} blocks the worker's event loop with {what}. The worker runs no other job meanwhile, and hangs if that "
        f"code waits for one. Use {instead}."
    )


def _loop_of_thread() -> WorkerLoop | None:
    for loop in (WORKER_LOOP.get(), *_shared_loops):
        if loop is not None and loop.thread_id == native.thread_id():
            return loop
    return None
