"""The default executor of the SDK's loop, which has enough threads for the synchronous tools of durable jobs."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from typing import Any, TypeVar

from runstate._core.runtime.loop import running_loop
from runstate.config.units import check_count
from runstate.durable.state.routines import ROUTINE
from runstate.queues.queue import Queue

T = TypeVar("T")

THREADS_PER_DURABLE_JOB = 32  # the most that asyncio gives a whole loop
EXIT_SECONDS = 60.0  # after which another thread is taken to keep the process alive


class _ContextExecutor(ThreadPoolExecutor):
    """The pool of `run_in_executor`, whose calls histories have recorded for longer than those of other pools."""

    def submit(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        routine = ROUTINE.get()
        call: Callable[[], T] = partial(function, *args, **kwargs)
        origin = None if routine is None else routine.execution.store.origin
        if origin is not None and origin.lacks_pool_calls and not origin.lacks_executor_calls:
            call = partial(copy_context().run, call)
        try:
            return super().submit(call)
        except RuntimeError as error:
            if "shutdown" not in str(error) or not threading.current_thread().daemon:
                raise
            return _fail_unless_exited(error)


def _fail_unless_exited(error: RuntimeError) -> Future[Any]:
    """Hold back the error of a pool that Python has closed at exit, until the SDK has returned the job.

    Python first waits for the pool's running threads. Meanwhile the error would use an attempt, or fail a step.
    """
    future = Future[Any]()
    timer = running_loop().call_later(EXIT_SECONDS, future.set_exception, error)
    future.add_done_callback(lambda _: timer.cancel())
    return future


def install_executor(queues: Sequence[Queue[Any, Any]], concurrency: int | None) -> None:
    """Give the running loop enough threads for the synchronous tools of durable jobs. They start on demand.

    A tool that waits keeps its thread while its siblings run. With asyncio's few threads, further tools would not get
    to ask, and the replays of other jobs would stall until they count as diverged.
    """
    durable = [queue.settings for queue in queues if queue.settings.durable is not None]
    if durable:
        jobs = sum(
            check_count(each.concurrency if concurrency is None else concurrency, "concurrency") for each in durable
        )
        running_loop().set_default_executor(_ContextExecutor(THREADS_PER_DURABLE_JOB * jobs, "asyncio"))
