"""Keep work with its owner: the job or the `use` block that has submitted it.

A call finds its run and its job in context variables, which Python gives to new tasks but not to threads.

- A work item of a `ThreadPoolExecutor` has one owner, so it gets its submitter's context.
- A plain thread, and a task that reads a queue, can serve anybody. Their calls are refused where the SDK knows that
  they work for an owner whose context they lack. Where it can only suspect that, it warns.

A framework's pools and queues are out of the program's reach, so `install` patches their classes.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import dataclasses
import dis
import inspect
import queue
import sys
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context, ContextVar, copy_context
from functools import cache, partial, wraps
from itertools import islice
from types import FrameType, MethodType
from typing import Any

from runstate._core.resources.lookup import is_split
from runstate._core.runtime.frames.frame_leases import stack
from runstate._core.runtime.reporting import report, report_once
from runstate._core.runtime.signals import wait_blocking
from runstate._core.work.call_tracking import resuming, save_variables, setting
from runstate._core.work.delays import RetryLater
from runstate._core.work.job_context import JOB, JobContext
from runstate._core.work.pool_work import POOL_JOB, is_settled
from runstate.durable.engine.branches import seconds_to_spread
from runstate.durable.state.routines import (
    ROUTINE,
    RUNNING,
    Execution,
    Routine,
    current_runner,
    outside_history,
)
from runstate.errors import ConfigError, NonRetryableError
from runstate.runs.run import POOL_USE, USE, Run, Use, outlives_job, used_run

FIELDS_MAX = 32  # of a queue's item, among which a reply is looked for
_LAST_SENDER = "_runstate_sender"  # the attribute of a queue that has the owner of its last message

_THREAD_REMEDY = "Submit the work to a ThreadPoolExecutor instead."
_QUEUE_REMEDY = (
    "Pass the work to the queue with `runstate.call_through` or `acall_through`. If a framework owns the queue, create "
    "that object inside the handler or the step that uses it."
)
_PLAIN_THREAD = (
    "its thread was started by a job or under `use`, but does not inherit that. "
    f"{_THREAD_REMEDY} For background work that belongs to no customer, call `runstate.run(name)`'s decorators."
)
_SHARED_READER = f"its task or thread has taken the work of another job or `use` block from a queue. {_QUEUE_REMEDY}"
_LATE_CALL = (
    "it belongs to a job or a `use` block that has ended, so it may work for another customer. If jobs or requests "
    "share a queue, pass it the work with `runstate.call_through` or `acall_through`. Otherwise await the call, or "
    "give the work a `use` of its own."
)

_REPLIES = (asyncio.Future, Future, asyncio.Event, threading.Event)
type _Reply = asyncio.Future[Any] | Future[Any] | asyncio.Event | threading.Event


class _Owner:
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
class _Taken:
    """An item that the caller has taken from a queue.

    Attributes:
        owner: Who has put it there.
        reply: The future or event on which that waits, or None.
        use: The `use` block under which it was taken. The reader may have entered the owner's run since.
    """

    owner: _Owner
    reply: weakref.ref[_Reply] | None
    use: Use[Any] | None

    @property
    def is_pending(self) -> bool:
        return self.reply is None or ((reply := self.reply()) is not None and not _has_arrived(reply))


IN_FAKE_JOB = ContextVar("runstate_in_fake_job", default=False)  # of `runstate.testing.job`
_STARTER: ContextVar[_Owner | None] = ContextVar("runstate_starter", default=None)  # of a plain thread
_TAKEN: ContextVar[tuple[_Taken, ...]] = ContextVar("runstate_taken", default=())
# Tasks and `asyncio.to_thread` inherit the context in which the SDK was imported. A new thread does not.
_HAS_CONTEXT = ContextVar("runstate_has_context", default=False)
_HAS_CONTEXT.set(True)

_senders = weakref.WeakKeyDictionary[_Reply, _Owner]()  # of the replies in queues


def _weak[T](value: T | None) -> Callable[[], T | None]:
    return type(None) if value is None else weakref.ref(value)


def _has_owner() -> bool:
    return JOB.get() is not None or used_run() is not None


def _execution_of(job: JobContext | None) -> Execution | None:
    return next((each for each in RUNNING.copy() if each.job is job), None)


@cache
def install() -> None:
    """Patch thread pools, threads and queues. Call this before a job or a `use` block begins."""
    _hook_pools()
    _hook_threads()
    for module in (queue, asyncio):
        for kind in (module.Queue, module.LifoQueue, module.PriorityQueue):
            if not kind.__module__.startswith("gevent"):  # its replacements are extension types
                _hook_queue(kind)


# ---------------------------------------------------------------------- thread pools


def _hook_pools() -> None:
    submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit
    pickling_pool = getattr(concurrent.futures, "InterpreterPoolExecutor", ())  # a subclass from Python 3.14

    @wraps(submit)
    def submit_for_owner(pool: ThreadPoolExecutor, function: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        if isinstance(pool, pickling_pool):
            return submit(pool, function, *args, **kwargs)
        work = partial(function, *args, **kwargs)
        # A thread that `submit` starts belongs to the pool, so it must see neither an owner nor a starter.
        if _has_owner() or IN_FAKE_JOB.get():
            future = Context().run(submit, pool, partial(copy_context().run, _run_for_owner, work))
            if (routine := ROUTINE.get()) is not None:
                vars(future)["set_running_or_notify_cancel"] = partial(_start_work, _weak(routine), _weak(future))
            return future
        work = partial(_run_without_owner, work, _STARTER.get(), has_context=not _is_stray())
        with setting(_STARTER, None):  # other libraries' patches of `submit` need the rest of the context
            return submit(pool, work)

    ThreadPoolExecutor.submit = submit_for_owner  # type: ignore[method-assign,assignment]


def _start_work(routine_of: Callable[[], Routine | None], future_of: Callable[[], Future[Any] | None]) -> bool:
    """After an error in a durable job, keep queued work cancellable for a moment, as `Executor.map` needs."""
    future = future_of()
    assert future is not None  # the pool is calling its method
    if (routine := routine_of()) is not None and not future.cancelled() and (seconds := seconds_to_spread(routine)):
        wait_blocking(routine.execution.end.closed, seconds)
    return type(future).set_running_or_notify_cancel(future)


def _run_for_owner[T](work: Callable[[], T]) -> T:
    POOL_JOB.set(JOB.get())
    POOL_USE.set(USE.get())
    routine = ROUTINE.get()
    if routine is None or _records_pools(routine.execution):
        return work()
    if routine.execution.store.origin.lacks_pool_calls:  # its `once` results are in the default run
        USE.set(None)
    with outside_history():
        return work()


def _records_pools(execution: Execution) -> bool:
    chosen = execution.settings.thread_pools
    return not execution.store.origin.lacks_pool_calls if chosen is None else chosen


def _run_without_owner[T](work: Callable[[], T], starter: _Owner | None, *, has_context: bool) -> T:
    with setting(_STARTER, starter), setting(_HAS_CONTEXT, has_context):
        return work()


# ---------------------------------------------------------------------- plain threads


def _hook_threads() -> None:
    start = threading.Thread.start

    @wraps(start)
    def start_without_owner(thread: threading.Thread) -> None:
        if (starter := _starter()) is not None:
            # It stays a method, because Sentry's patch of `start` calls its function with the thread.
            vars(thread)["run"] = MethodType(partial(_run_thread, thread.run, starter), thread)
        if not (getattr(sys.flags, "thread_inherit_context", False) and _has_owner()):
            return start(thread)
        # A long-lived thread would keep the owner that happened to start it.
        with resuming(Context().run(save_variables)), setting(JOB, None), setting(_HAS_CONTEXT, False):
            return start(thread)

    threading.Thread.start = start_without_owner  # type: ignore[method-assign,assignment]


def _starter() -> _Owner | None:
    if not _has_owner():
        return _STARTER.get()
    routine = ROUTINE.get()
    predates_refusal = routine is not None and routine.execution.store.origin.lacks_pool_calls
    return None if predates_refusal else _Owner()


def _run_thread(run: Callable[[], None], starter: _Owner, thread: threading.Thread) -> None:
    vars(thread).pop("run", None)  # a reference cycle
    _STARTER.set(starter)  # any other context that runs in this thread lacks it
    run()


def _is_stray() -> bool:
    """Return whether this thread started with an empty context."""
    return not _HAS_CONTEXT.get() and JOB.get() is None and threading.current_thread() is not threading.main_thread()


# ---------------------------------------------------------------------- queues


def _hook_queue(kind: Any) -> None:
    """Every form of `put` and `get` calls these two methods, in the caller's context."""
    put = kind._put
    get = kind._get

    def put_for_owner(self: object, item: object) -> None:
        if _has_owner():
            _note_put(self, item)
        put(self, item)

    def get_from_owner(self: object) -> object:
        item = get(self)
        if _LAST_SENDER in vars(self):
            _note_taken(self, item)
        return item

    kind._put = put_for_owner
    kind._get = get_from_owner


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
    owner = _Owner()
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
    taken = [_Taken(owner, weakref.ref(reply), use) for reply in replies if (owner := _senders.pop(reply, None))]
    # A message without a reply could be a pooled value. But a reader that has outlived its block is a shared loop.
    last_sender = vars(inbox)[_LAST_SENDER]
    if not replies and use is not None and use.has_exited and not last_sender.has_run(used_run()):
        taken = [_Taken(last_sender, None, use)]
    if taken:  # a reader may collect a batch
        _TAKEN.set((*(each for each in _TAKEN.get() if each.reply is not None and each.is_pending), *taken))


def _has_arrived(reply: _Reply) -> bool:
    return reply.is_set() if isinstance(reply, (asyncio.Event, threading.Event)) else reply.done()


# ---------------------------------------------------------------------- `use` in a web framework's threads


class UseBlock[T](Use[T]):
    """The block of `runstate.use`."""

    def __enter__(self) -> T:
        install()
        if type(threading.current_thread()).__module__.startswith("anyio.") and _outlasts_its_thread(sys._getframe(1)):
            raise ConfigError(
                "use: a synchronous FastAPI dependency or stream cannot yield in this block, because the code after "
                "the `yield` runs in another context, and so in the default run. Define it with `async def`."
            )
        return super().__enter__()


def _outlasts_its_thread(entering: FrameType) -> bool:
    """Return whether the block that a frame is entering stays open when the thread has done its piece of work."""
    for frame in stack(entering):
        if frame.f_globals.get("__name__", "").startswith(("anyio.", "starlette.concurrency")):
            return True
        if frame.f_code.co_name not in ("__enter__", "enter_context") and not _yields_in_block(frame):
            break
    return False


def _yields_in_block(frame: FrameType) -> bool:
    """Return whether the `with` statement that a frame is entering has a `yield` in its body."""
    if not frame.f_code.co_flags & inspect.CO_GENERATOR:
        return False
    code: Any = dis.Bytecode(frame.f_code)

    def handlers_of(offset: int) -> list[int]:
        target = next((entry.target for entry in code.exception_entries if entry.start <= offset < entry.end), None)
        return [] if target is None else [target, *handlers_of(target)]

    later = [instruction for instruction in code if instruction.offset > frame.f_lasti]
    block = handlers_of(later[0].offset)[0]
    return any(each.opname == "YIELD_VALUE" and block in handlers_of(each.offset) for each in later)


# ---------------------------------------------------------------------- the checks of calls


def check_run(run: Run, what: str) -> Run:
    """Return the current run of a call. Raises NonRetryableError if that is the run of another owner."""
    if _TAKEN.get() and not _is_named(run):
        _refuse_other_run(what)
    if run.follows_use and run.space.session.has_requests and used_run() is None and _is_stray():
        report_once(
            f"{what} works in the default run, because a thread does not inherit `use`. Requests can then get each "
            f"other's results and escape their budgets. {_THREAD_REMEDY} If the default run is intended, make the "
            "call through `runstate.run(name)`."
        )
    return run


def require_run(run: Run, what: str) -> Run:
    """Like `check_run`, for a call that reads a customer's data. It never falls back to the default run."""
    if outlives_job() and run.follows_use:
        with setting(POOL_JOB, None):  # as if it had not left its job
            return run.current()
    _refuse_lost_run(run, what)
    return check_run(run, what)


def check_budgets(run: Run, what: str, budgets: Iterable[Mapping[str, Any]]) -> None:
    """Raise NonRetryableError if a split budget could charge the wrong customer or request."""
    if any(map(is_split, budgets)):
        _refuse_lost_run(run, what)


def _is_named(run: Run) -> bool:
    """Return whether a call has this run from a client of `run` or `child`, and not from its context."""
    return not (run.follows_use or run.is_used)


def _refuse_lost_run(run: Run, what: str) -> None:
    if _is_named(run):
        return
    _refuse_other_run(what)
    if (starter := _open_starter()) is not None and not starter.has_run(None):
        raise _refusal(what, _PLAIN_THREAD, starter)
    job = JOB.get()
    if job is not None and is_settled(job) and POOL_JOB.get() is not job:
        use = USE.get()
        if use is not None and (use.is_of_job or use.has_exited):
            raise _refusal(what, _LATE_CALL, None)


def _refuse_other_run(what: str) -> None:
    for taken in _TAKEN.get():
        if taken.is_pending and taken.use is USE.get() and not taken.owner.has_run(used_run()):
            raise _refusal(what, _SHARED_READER, taken.owner)


def _open_starter() -> _Owner | None:
    starter = _STARTER.get()
    return starter if starter is not None and starter.is_open and not _has_owner() else None


def check_job(what: str) -> None:
    """Raise NonRetryableError if a call would go to the history and the stream of another owner's job."""
    for taken in _TAKEN.get():
        if taken.is_pending and ROUTINE.get() is not None and taken.owner.job is not JOB.get():
            raise _refusal(what, _SHARED_READER, taken.owner)


def require_job(what: str) -> None:
    """Like `check_job`, for a step. Also raise if it belongs in a history that the caller lacks."""
    check_job(what)
    if ROUTINE.get() is None and not IN_FAKE_JOB.get():
        _refuse_lost_job(what)
        warn_if_unrecorded(what)


def _refuse_lost_job(what: str) -> None:
    for taken in _TAKEN.get():
        if taken.is_pending and taken.owner.is_recorded and taken.owner.job is not JOB.get():
            raise _refusal(what, _SHARED_READER, taken.owner)
    if (starter := _open_starter()) is not None and starter.is_recorded:
        raise _refusal(what, _PLAIN_THREAD, starter)


def _refusal(what: str, cause: str, owner: _Owner | None) -> NonRetryableError:
    """Also fail the owner's durable job. It would otherwise succeed if a thread or a framework drops the error."""
    message = f"{what} was refused, because {cause}"
    if owner is not None and (execution := _execution_of(owner.job)) is not None:
        execution.end.stop(NonRetryableError(message))
    return NonRetryableError(message)


def refuse_wait(verb: str, message: str) -> ConfigError:
    """Return the error for a wait without a history. Fail the job that the caller works for, if that is known."""
    _refuse_lost_job(verb)
    job = JOB.get()
    if (execution := _execution_of(job)) is not None and not execution.is_outlived:
        cause = f"{verb} was called in a `once` function, which cannot wait. Make that function a step."
        if POOL_JOB.get() is job and not _records_pools(execution):
            cause = f"{verb} was called in a thread pool, whose calls this job does not record. Call it in the handler."
        execution.end.stop(NonRetryableError(cause))
    elif job is None and RUNNING:
        report(f"{verb} was refused, because its caller belongs to no job. A job may now continue without its answer.")
    return ConfigError(message)


def warn_if_unrecorded(what: str) -> None:
    """Warn of a call without a history, if the caller may be a thread or a task that works for a durable job."""
    if RUNNING and JOB.get() is None:
        warn_if_stray(f"{what} is not recorded")


def warn_if_stray(problem: str) -> None:
    """Warn of a call without a job, if its caller is a plain thread, or a task that has no run from `use` either."""
    if _is_stray():
        report_once(f"{problem}, because its thread belongs to no job. If it works for one: {_THREAD_REMEDY}")
    elif used_run() is None and isinstance(current_runner(), asyncio.Task):
        report_once(
            f"{problem}, because its task belongs to no job. If it works for one: {_QUEUE_REMEDY} If it is meant for "
            "no job, as in a web route, make the call under `runstate.use`."
        )


def warn_if_late(execution: Execution) -> None:
    """Warn of a model call in a task that has outlived its attempt. The gate ends that task without an error."""
    end = execution.end
    has_paused = end.handler is not None and end.has_pause and isinstance(end.interrupt, RetryLater)
    is_unexpected = end.has_succeeded and not execution.has_left_calls  # the loser of a race is meant to stop here
    if (is_unexpected or has_paused) and isinstance(current_runner(), asyncio.Task):
        report_once(
            f"a model call was refused, because its task belongs to job {execution.task_id}, whose handler has ended. "
            "If jobs share that task, pass it work with `runstate.acall_through`. Otherwise await the call in the "
            "handler.",
            ("late call", execution.job.delivery.queue_id),
        )
