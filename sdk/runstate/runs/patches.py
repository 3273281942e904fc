"""Patch the classes of the standard library and of other packages. Every patch of the SDK goes through `patch`.

| Method | When | Why |
| --- | --- | --- |
| `ThreadPoolExecutor.submit` | `install` | A work item has one owner, so it gets its submitter's context. |
| `ThreadPoolExecutor.shutdown` | `install` | A replay must cancel the same work as the first run. |
| `Thread.start` | `install` | A thread can serve anybody, so it gets no owner. It notes who has started it. |
| `_put`, `_get` in `queue` and `asyncio` | `install` | The reader of a queue notes whose work it has taken. |
| `_transport_for_url` in httpx and httpx2 | meter | A model call passes through its meter. |
| `putrequest` in `http.client` | meter | A model call that cannot be metered is reported or refused. |
| `ClientRequest.__init__` in aiohttp | meter | The same, also for a WebSocket to a model. |
| `connect` in websockets and websocket-client | meter | The same, for their WebSockets. |

`install` runs when the program first defines a queue, or enters `use` or `testing.job`. A framework's pools and queues
are out of the program's reach, so it patches their classes. `owners` checks each call against what the patches note.

The meter lies above this package, so its wrappers are in `llm/adapters`. It applies them at the first `instrument` or
replay check. No patch is ever removed, since a tracer may have wrapped it.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import dataclasses
import queue
import sys
import threading
import weakref
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context, ContextVar, copy_context
from functools import cache, partial, wraps
from itertools import islice
from types import MethodType
from typing import Any

from runstate._core.runtime import native
from runstate._core.work.call_tracking import resuming, save_variables, setting
from runstate._core.work.job_context import JOB, POOL_JOB, JobContext, is_settled
from runstate.durable.engine.pooled_work import PooledWork, cancel_queued_work
from runstate.durable.state.routines import ROUTINE, Execution, outside_history
from runstate.runs.run import POOL_USE, USE, Run, Use, used_run

FIELDS_MAX = 32  # of a queue's item, among which a reply is looked for
_LAST_SENDER = "_runstate_sender"  # the attribute of a queue that has the owner of its last message

_REPLIES = (asyncio.Future, Future, asyncio.Event, threading.Event)
type _Reply = asyncio.Future[Any] | Future[Any] | asyncio.Event | threading.Event

_patched: set[tuple[type, str]] = set()
_patching = native.Lock()


def patch(kind: type, name: str, wrap: Callable[[Any], Callable[..., Any]]) -> None:
    """Replace a method with what `wrap` makes of it, unless it is patched already. Any thread can call this.

    Each method is wrapped only once, because a second wrapper would refuse what the first has let pass.
    """
    with _patching:
        if (kind, name) not in _patched:
            method = getattr(kind, name)
            setattr(kind, name, wraps(method)(wrap(method)))
            _patched.add((kind, name))


@cache  # only to save time
def install() -> None:
    """Patch thread pools, threads and queues. Call this before a job or a `use` block begins."""
    patch(ThreadPoolExecutor, "submit", _wrap_submit)
    patch(ThreadPoolExecutor, "shutdown", _wrap_shutdown)
    patch(threading.Thread, "start", _wrap_start)
    for module in (queue, asyncio):
        for kind in (module.Queue, module.LifoQueue, module.PriorityQueue):
            if not kind.__module__.startswith("gevent"):  # its replacements are extension types
                # Every form of `put` and `get` calls these two methods, in the caller's context.
                patch(kind, "_put", _wrap_put)
                patch(kind, "_get", _wrap_get)


# ---------------------------------------------------------------------- what the patches note


class Owner:
    """The job and the `use` block of the code that creates it. It keeps neither alive."""

    def __init__(self) -> None:
        self._use = _weak(USE.get() if used_run() is not None else None)
        self._job = _weak(JOB.get())
        self.is_recorded = ROUTINE.get() is not None

    @property
    def job(self) -> JobContext | None:
        return self._job()

    @property
    def is_open(self) -> bool:
        if (job := self.job) is not None:
            return not (is_settled(job) or job.has_ended)
        return (use := self._use()) is not None and not use.has_exited

    def has_run(self, run: Run | None) -> bool:
        """Return whether it works in this run of a `use`. None stands for the default run."""
        use = self._use()
        if use is None or run is None:
            return use is None and run is None
        return use.run is run or (run.known_id is not None and run.known_id == use.run.known_id)


@dataclasses.dataclass(frozen=True)
class Taken:
    """An item that the caller has taken from a queue.

    Attributes:
        owner: Who has put it there.
        reply: The future or event on which that waits, or None.
        use: The `use` block under which it was taken. The reader may have entered the owner's run since.
    """

    owner: Owner
    reply: weakref.ref[_Reply] | None
    use: Use[Any] | None

    @property
    def is_pending(self) -> bool:
        return self.reply is None or ((reply := self.reply()) is not None and not _has_arrived(reply))


IN_FAKE_JOB = ContextVar("runstate_in_fake_job", default=False)  # of `runstate.testing.job`
STARTER: ContextVar[Owner | None] = ContextVar("runstate_starter", default=None)  # of a plain thread
TAKEN: ContextVar[tuple[Taken, ...]] = ContextVar("runstate_taken", default=())
# Tasks and `asyncio.to_thread` inherit the context in which the SDK was imported. A new thread does not.
_HAS_CONTEXT = ContextVar("runstate_has_context", default=False)
_HAS_CONTEXT.set(True)

_senders = weakref.WeakKeyDictionary[_Reply, Owner]()  # of the replies in queues


def _weak[T](value: T | None) -> Callable[[], T | None]:
    return type(None) if value is None else weakref.ref(value)


def has_owner() -> bool:
    return JOB.get() is not None or used_run() is not None


# ---------------------------------------------------------------------- thread pools


def _wrap_submit(submit: Callable[..., Future[Any]]) -> Callable[..., Future[Any]]:
    pickling_pool = getattr(concurrent.futures, "InterpreterPoolExecutor", ())  # a subclass from Python 3.14

    def submit_for_owner(pool: ThreadPoolExecutor, function: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        if isinstance(pool, pickling_pool):
            return submit(pool, function, *args, **kwargs)
        work = partial(function, *args, **kwargs)
        # A thread that `submit` starts belongs to the pool, so it must see neither an owner nor a starter.
        if has_owner() or IN_FAKE_JOB.get():
            work = partial(_run_for_owner, work)
            if (routine := ROUTINE.get()) is None:
                return Context().run(submit, pool, partial(copy_context().run, work))
            future = PooledWork(routine, pool, function)
            future.follow(Context().run(submit, pool, partial(copy_context().run, future.run, work)))
            return future
        work = partial(_run_without_owner, work, STARTER.get(), has_context=not is_stray())
        with setting(STARTER, None):  # other libraries' patches of `submit` need the rest of the context
            return submit(pool, work)

    return submit_for_owner


def _wrap_shutdown(shutdown: Callable[..., None]) -> Callable[..., None]:
    def shutdown_as_recorded(pool: ThreadPoolExecutor, wait: bool = True, *, cancel_futures: bool = False) -> None:
        shutdown(pool, wait, cancel_futures=cancel_futures and cancel_queued_work(pool))

    return shutdown_as_recorded


def _run_for_owner[T](work: Callable[[], T]) -> T:
    POOL_JOB.set(JOB.get())
    POOL_USE.set(USE.get())
    routine = ROUTINE.get()
    if routine is None or records_pools(routine.execution):
        return work()
    if routine.execution.store.origin.lacks_pool_calls:  # its `once` results are in the default run
        USE.set(None)
    with outside_history():
        return work()


def records_pools(execution: Execution) -> bool:
    chosen = execution.settings.thread_pools
    return not execution.store.origin.lacks_pool_calls if chosen is None else chosen


def _run_without_owner[T](work: Callable[[], T], starter: Owner | None, *, has_context: bool) -> T:
    with setting(STARTER, starter), setting(_HAS_CONTEXT, has_context):
        return work()


# ---------------------------------------------------------------------- plain threads


def _wrap_start(start: Callable[[threading.Thread], None]) -> Callable[[threading.Thread], None]:
    def start_without_owner(thread: threading.Thread) -> None:
        if (starter := _starter()) is not None:
            # It stays a method, because Sentry's patch of `start` calls its function with the thread.
            vars(thread)["run"] = MethodType(partial(_run_thread, thread.run, starter), thread)
        if not (getattr(sys.flags, "thread_inherit_context", False) and has_owner()):
            return start(thread)
        # A long-lived thread would keep the owner that happened to start it.
        with resuming(Context().run(save_variables)), setting(JOB, None), setting(_HAS_CONTEXT, False):
            return start(thread)

    return start_without_owner


def _starter() -> Owner | None:
    if not has_owner():
        return STARTER.get()
    routine = ROUTINE.get()
    predates_refusal = routine is not None and routine.execution.store.origin.lacks_pool_calls
    return None if predates_refusal else Owner()


def _run_thread(run: Callable[[], None], starter: Owner, thread: threading.Thread) -> None:
    vars(thread).pop("run", None)  # a reference cycle
    STARTER.set(starter)  # any other context that runs in this thread lacks it
    run()


def is_stray() -> bool:
    """Return whether this thread started with an empty context."""
    return not _HAS_CONTEXT.get() and JOB.get() is None and threading.current_thread() is not threading.main_thread()


# ---------------------------------------------------------------------- queues


def _wrap_put(put: Callable[[object, object], None]) -> Callable[[object, object], None]:
    def put_for_owner(self: object, item: object) -> None:
        if has_owner():
            _note_put(self, item)
        put(self, item)

    return put_for_owner


def _wrap_get(get: Callable[[object], object]) -> Callable[[object], object]:
    def get_from_owner(self: object) -> object:
        item = get(self)
        if _LAST_SENDER in vars(self):
            _note_taken(self, item)
        return item

    return get_from_owner


def _fields_of(item: object) -> Iterable[object] | None:
    """Return the parts of a message, or None for any other object, which may be a connection that a pool lends."""
    if isinstance(item, (str, bytes, int, *_REPLIES)):
        return [item]
    if isinstance(item, (tuple, list, dict)):
        return list(islice(item.values() if isinstance(item, dict) else item, FIELDS_MAX))
    if dataclasses.is_dataclass(item):
        return [getattr(item, field.name, None) for field in dataclasses.fields(item)]
    return None


def _note_put(inbox: object, item: object) -> None:
    if (fields := _fields_of(item)) is None:
        return
    owner = Owner()
    replies = [field for field in fields if isinstance(field, _REPLIES)]
    _senders.update(dict.fromkeys(replies, owner))
    # Tasks that have outlived their blocks may pass a pooled value among them, such as an API key.
    if replies or owner.is_open:
        vars(inbox)[_LAST_SENDER] = owner


def _note_taken(inbox: object, item: object) -> None:
    if (fields := _fields_of(item)) is None:
        return
    use = USE.get()
    replies = [field for field in fields if isinstance(field, _REPLIES)]
    taken = [Taken(owner, weakref.ref(reply), use) for reply in replies if (owner := _senders.pop(reply, None))]
    # A message without a reply could be a pooled value. But a reader that has outlived its block is a shared loop.
    last_sender = vars(inbox)[_LAST_SENDER]
    if not replies and use is not None and use.has_exited and not last_sender.has_run(used_run()):
        taken = [Taken(last_sender, None, use)]
    if taken:  # a reader may collect a batch
        TAKEN.set((*(each for each in TAKEN.get() if each.reply is not None and each.is_pending), *taken))


def _has_arrived(reply: _Reply) -> bool:
    return reply.is_set() if isinstance(reply, (asyncio.Event, threading.Event)) else reply.done()
