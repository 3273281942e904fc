"""Keep a verb's lease and reservation until the stream or awaitable that the function has returned ends.

An `OpenCall` keeps the hooks. A `Follower` runs each operation of the stream in that call, and finishes the call at the
stream's end. The caller receives a proxy, which has the protocols and attributes of the original, and passes
`isinstance` for its class.
"""

from __future__ import annotations

import asyncio
import atexit
import functools
import inspect
import os
import sys
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any

from runstate._core.runtime import native
from runstate._core.runtime.frame_leases import FrameLease
from runstate._core.runtime.loop import private_loop, run_async, run_sync, spawn_threadsafe
from runstate._core.runtime.signals import call_in
from runstate._core.work import call_tracking
from runstate._core.work.job_context import JOB
from runstate._core.work.lease_guard import LeaseGuard
from runstate.durable.state.routines import keeping_busy
from runstate.limits.calls.hooks import CallHooks, Unfinished, loss_error, stop
from runstate.runs.run import Run

PLAIN_TYPES = (dict, list, str, int, float, bool, tuple, bytes, type(None))  # common results that need no inspection
# These mark files, HTTP responses, database cursors and connections, which are often used without being iterated.
_OTHER_USES = ("read", "status_code", "fetchone", "recv")
_CONTAINER = ("__len__", "__getitem__", "__contains__")

_open_calls: weakref.WeakSet[OpenCall] = weakref.WeakSet()
_closing: set[asyncio.Task[None]] = set()
_proxy_classes: dict[tuple[type[_Proxy], ...], type[_Proxy]] = {}


def is_stream(value: Any) -> bool:
    """Return whether the value is an iterator, an iterable that can be closed, or a context manager that opens one."""
    if _has_any(value, "__next__", "__anext__"):
        # The standard library's iterators, such as `zip` and `csv.reader`, hold nothing unless they can be closed.
        standard = str(value.__class__.__module__).partition(".")[0] in sys.stdlib_module_names
        candidate = not standard or _has_any(value, "close", "aclose")
    elif _has_any(value, "__iter__", "__aiter__"):
        candidate = _has_any(value, "close", "aclose")
    else:
        candidate = _has_any(value, "__enter__", "__aenter__") and _has_only_protocols(value)
    return candidate and not _has_any(value, *_CONTAINER) and not any(hasattr(value, name) for name in _OTHER_USES)


def is_async_result(value: Any) -> bool:
    """Return whether the value is an awaitable, or a stream that only async code can use."""
    return inspect.isawaitable(value) or (is_stream(value) and not _has_any(value, "__next__", "__iter__", "__enter__"))


def _has_any(value: object, *names: str) -> bool:
    """Return whether the value's class has one of the attributes. A stream's proxy counts as the stream."""
    return any(hasattr(value.__class__, name) for name in names)


def _has_only_protocols(value: Any) -> bool:
    """Return whether the value's class has no public method, so that it is only for `with`, `await` or iteration."""
    return all(name.startswith("_") for name in dir(value.__class__))


def follow(follower: Follower) -> Any:
    """Return the caller's replacement for a stream or an awaitable."""
    source = follower.source
    if isinstance(source, asyncio.Future):  # already running, and may never be awaited
        return source.get_loop().create_task(follower.wait())
    if inspect.isawaitable(source) and not _has_any(source, "__aenter__", "__aiter__"):
        return follower.wait()
    return _make_proxy(follower)


class OpenCall:
    """A call whose `begin` has run, and whose remaining work runs in operations that the caller drives.

    The first of `end`, `fail` and `drop` finishes the call, and later ones do nothing. Garbage collection and process
    exit drop it.
    """

    def __init__(self, run: Run, hooks: CallHooks, unfinished: Unfinished) -> None:
        self.hooks = hooks
        self._variables = unfinished.variables
        self._process = os.getpid()
        self._monitor = ExitStack()
        self._state = {"open": True}  # `pop` is atomic, and the garbage collector must not wait for a lock
        self._monitor.enter_context(run.monitor())
        for bill in hooks.bills:
            bill.ended = False
        for tracker in (*hooks.tracker.outer, hooks.tracker):
            tracker.result = ()
        self._attempt_calls = None if (job := JOB.get()) is None else job.blocking_calls
        if self._attempt_calls is not None:
            self._attempt_calls.add(hooks)
        _open_calls.add(self)

    @property
    def is_open(self) -> bool:
        return bool(self._state)

    @property
    def is_lost(self) -> bool:
        return self.is_open and self.hooks.lease is not None and self.hooks.lease.is_lost

    def raise_if_lost(self) -> None:
        if self.is_lost:
            raise loss_error(self.hooks)

    def mark_aborted(self) -> None:
        """Make any later failure count as an abort, for which budgets charge the reservation."""
        for tracker in (*self.hooks.tracker.outer, self.hooks.tracker):
            tracker.aborted = True

    @contextmanager
    def inside(self) -> Iterator[None]:
        """Run one operation in the call's context, without leaking that context to the caller."""
        if not self.is_open:
            yield
            return
        # Until the user's function has started, an operation runs an inner verb that begins lazily.
        tracking = call_tracking.calling(None) if self.hooks.tracker.started else nullcontext()
        with (
            keeping_busy(self.hooks.busy_call, is_paid=True),
            call_tracking.resuming(self._variables),
            tracking,
            FrameLease(self.hooks.lease),
        ):
            yield

    def perform[T](self, action: Callable[..., T], *args: Any) -> T:
        """Run a blocking operation. A lost lease is raised before or after it."""
        self.raise_if_lost()
        with self.inside():
            value = action(*args)
        self.raise_if_lost()
        return value

    async def aperform[T](self, action: Callable[..., Awaitable[T]], *args: Any) -> T:
        """Run an async operation. A lost lease also cancels it."""
        self.raise_if_lost()
        guard = LeaseGuard(self.hooks.lease) if self.hooks.lease is not None and self.is_open else None
        try:
            with self.inside():
                value = await action(*args)
        except BaseException as error:
            if guard is None or not guard.leave(type(error)):
                raise
        else:
            if guard is None or not guard.leave(None):
                return value
        loss = loss_error(self.hooks)
        raise loss from loss.__cause__

    def end(self, value: Any) -> Any:
        """Finish the call with its result, and return what the caller receives. Raises if the lease was lost."""
        self._record(value)
        if self.is_lost:
            self.fail(loss := loss_error(self.hooks))
            raise loss
        if not self._claim():
            return value
        run_sync(self._finish(self.hooks.end(value)), shield=True)
        return self.hooks.restore_result(value)

    async def aend(self, value: Any) -> Any:
        """Async version of `end`, which also converts the result."""
        self._record(value)
        try:
            value = await self.aperform(self.hooks.aprepare_result, value)
        except BaseException as error:
            await self.afail(error)
            raise
        if not self._claim():
            return value
        with keeping_busy(self.hooks.busy_call, is_paid=True):
            await run_async(self._finish(self.hooks.end(value)), shield=True)
        return await self.hooks.arestore_result(value)

    def fail(self, error: BaseException) -> None:
        """Finish the call with an error."""
        if not self.is_open:  # as at interpreter shutdown, when the private loop cannot start again
            return
        if native.thread_id() == private_loop().thread_id:  # the garbage collector is closing a generator
            self.drop()
        elif self._claim():
            run_sync(self._finish(stop(self.hooks, error)), shield=True)

    async def afail(self, error: BaseException) -> None:
        """Async version of `fail`."""
        if self._claim():
            await run_async(self._finish(stop(self.hooks, error)), shield=True)

    def drop(self) -> None:
        """Finish the call as aborted, in the background. This never blocks and runs no user code."""
        if self._claim():
            self.hooks.tracker.result = ()  # or else a budget would call `cost`
            spawn_threadsafe(_drop(self.hooks, self._monitor))

    def __del__(self) -> None:
        self.drop()

    def _record(self, value: Any) -> None:
        """Record the result, so that the call is charged its cost even if finishing it fails."""
        self.mark_aborted()  # outer budgets may need another form of the result
        self.hooks.tracker.result = (value,)

    def _claim(self) -> bool:
        """Return True to the one caller that must finish the call. A forked child never finishes its parent's."""
        if not self._state.pop("open", False):
            return False
        for bill in self.hooks.bills:
            bill.ended = True
        if self._attempt_calls is not None:
            self._attempt_calls.discard(self.hooks)
        return self._process == os.getpid()

    async def _finish[T](self, hook: Coroutine[Any, Any, T]) -> T:
        with self._monitor:
            return await hook


async def _drop(hooks: CallHooks, monitor: ExitStack) -> None:
    with monitor:
        await hooks.fail(GeneratorExit())


@atexit.register  # runs before the private loop's handler, which was registered earlier
def _drop_open_calls() -> None:
    for call in list(_open_calls):
        call.drop()


class Follower:
    """Runs the operations of one stream in an open call."""

    def __init__(self, call: OpenCall, source: Any, *, owner: bool = True) -> None:
        """`owner` is False for a stream that a context manager opened, because the manager's exit ends the call."""
        self.source = source
        self.closes_when_dropped = True
        self._loop: asyncio.AbstractEventLoop | None = None
        self._call = call
        self._owner = owner
        self._iterator = source
        self._items = Items(source)
        self._keeps_items = any(bill.needs_result for bill in call.hooks.bills)
        self._started = self._exhausted = False
        self._entered: tuple[Any, ...] = ()  # what `with` opened, if that is not the stream itself

    def restart(self, begin: Callable[[Any], Any]) -> None:
        """Begin an iteration with `iter` or `aiter`, unless the stream is its own iterator."""
        if not _has_any(self.source, "__next__", "__anext__") and (self._iterator is self.source or self._exhausted):
            with self._call.inside():
                self._iterator = begin(self.source)

    def next(self) -> Any:
        if self._iterator is self.source:
            self.restart(iter)
        return self.advance(next, self._iterator)

    async def anext(self) -> Any:
        if self._iterator is self.source:
            self.restart(aiter)
        return await self.aadvance(anext, self._iterator)

    def advance(self, action: Callable[..., Any], *args: Any) -> Any:
        """Get an item with `next`, `send` or `throw`."""
        try:
            return self._note(self._call.perform(action, *args))
        except StopIteration:
            self._exhausted = True
            if self._owner:
                self._call.end(self._items)
            raise
        except BaseException as error:
            self._fail(error)
            raise

    async def aadvance(self, action: Callable[..., Awaitable[Any]], *args: Any) -> Any:
        """Async version of `advance`."""
        self._loop = asyncio.get_running_loop()
        try:
            return self._note(await self._call.aperform(action, *args))
        except StopAsyncIteration:
            self._exhausted = True
            if self._owner:
                await self._call.aend(self._items)
            raise
        except BaseException as error:
            await self._afail(error)
            raise

    def _note(self, item: Any) -> Any:
        self._started = True
        if self._keeps_items and self._call.is_open:
            self._items.append(item)
        return item

    def _fail(self, error: BaseException) -> None:
        """End the call after an error. A stream that lost its lease is closed, so that it cannot continue without."""
        if self._owner:
            try:
                if self._call.is_lost and hasattr(self.source, "close"):
                    self._clean_up(self.source.close)
            finally:
                self._call.fail(error)

    async def _afail(self, error: BaseException) -> None:
        if self._owner:
            close = getattr(self.source, "aclose", None) or getattr(self.source, "close", None)
            try:
                if self._call.is_lost and close is not None:
                    await self._aclean_up(close)
            finally:
                await self._call.afail(error)

    def _clean_up(self, action: Callable[..., Any], *args: Any) -> Any:
        """Run an operation that closes the stream, even if the lease is lost."""
        self._call.mark_aborted()
        with self._call.inside():
            return action(*args)

    async def _aclean_up(self, action: Callable[..., Any], *args: Any) -> Any:
        self._call.mark_aborted()
        with self._call.inside():
            outcome = action(*args)
            return await outcome if inspect.isawaitable(outcome) else outcome

    def close(self, action: Callable[..., Any], *args: Any) -> Any:
        """Call the stream's `close` or `aclose`. Either may be async."""
        outcome = None
        try:
            outcome = self._clean_up(action, *args)
        finally:
            if self._owner and not inspect.isawaitable(outcome):
                if _has_any(self.source, "__iter__", "__next__", "__enter__"):
                    self._call.fail(GeneratorExit())
                else:
                    self._call.drop()  # an async stream's blocking `close` must not wait for the cluster
        return self._finish_closing(outcome) if inspect.isawaitable(outcome) else outcome

    async def _finish_closing(self, closing: Awaitable[Any]) -> Any:
        try:
            return await self._aclean_up(lambda: closing)
        finally:
            if self._owner:
                await self._call.afail(GeneratorExit())

    def enter(self, proxy: Any) -> Any:
        try:
            return self._opened(proxy, self._call.perform(self.source.__enter__))
        except BaseException as error:
            self._fail(error)
            raise

    async def aenter(self, proxy: Any) -> Any:
        try:
            return self._opened(proxy, await self._call.aperform(self.source.__aenter__))
        except BaseException as error:
            await self._afail(error)
            raise

    def _opened(self, proxy: Any, entered: Any) -> Any:
        if entered is self.source:
            return proxy
        if not is_stream(entered):
            self._entered = (entered,)
            return entered
        follower = Follower(self._call, entered, owner=False)
        self._entered = (follower,)
        return _make_proxy(follower)

    def exit(self, *outcome: Any) -> Any:
        try:
            suppressed = self._clean_up(self.source.__exit__, *outcome)
        except BaseException as error:
            self._fail(error)
            raise
        if self._owner and self._call.is_open:
            if result := self._result_of_block(outcome[1]):
                self._call.end(*result)
            else:
                self._call.fail(GeneratorExit())
        return suppressed

    async def aexit(self, *outcome: Any) -> Any:
        try:
            suppressed = await self._aclean_up(self.source.__aexit__, *outcome)
        except BaseException as error:
            await self._afail(error)
            raise
        if self._owner and self._call.is_open:
            if result := self._result_of_block(outcome[1]):
                await self._call.aend(*result)
            else:
                await self._call.afail(GeneratorExit())
        return suppressed

    def _result_of_block(self, error: BaseException | None) -> tuple[Any, ...]:
        """Return the call's result in a tuple, or an empty tuple if the block abandoned the stream."""
        if not self._entered or not isinstance(opened := self._entered[0], Follower):
            return self._entered if error is None else ()
        # A stream that was never iterated may have been read through an attribute, such as `text_stream`.
        complete = opened._exhausted or (error is None and not opened._started)
        return (opened._items,) if complete else ()

    async def wait(self) -> Any:
        """Await the source. If its result is a stream, that takes over the call."""
        try:
            value = await self._call.aperform(lambda: self.source)
        except BaseException as error:
            await self._afail(error)
            raise
        if self._call.hooks.covers_streams and is_stream(value):
            return follow(Follower(self._call, value))
        return await self._call.aend(value)

    def __del__(self) -> None:
        """Let a dropped generator clean up in the call's context. The call ends when it is dropped in turn."""
        if self._owner and self.closes_when_dropped and self._call.is_open:
            if self._loop is not None and hasattr(self.source, "ag_frame"):  # an async generator, or its proxy
                call_in(self._loop, _close_in_task, self)
            else:
                with self._call.inside():  # not closed, because other code may share it
                    del self.source, self._iterator, self._items


def _close_in_task(follower: Follower) -> None:
    async def close() -> None:
        await follower.close(follower.source.aclose)

    _closing.add(task := asyncio.ensure_future(close()))
    task.add_done_callback(_closing.discard)


class Items(list[Any]):
    """The result of a stream for `cost=`: a list of its items, which also has the stream's attributes."""

    def __init__(self, stream: Any) -> None:
        super().__init__()
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._stream, name)


def start_async_generator(generator: AsyncGenerator[Any, Any]) -> Awaitable[Any]:
    """Request the first item, without registering the generator with the event loop.

    The loop closes the generator that wraps this one. At shutdown it would otherwise close both at the same time.
    """
    hooks = sys.get_asyncgen_hooks()
    sys.set_asyncgen_hooks(None, lambda generator: None)
    try:
        return generator.__anext__()
    finally:
        sys.set_asyncgen_hooks(*hooks)


def _make_proxy(follower: Follower) -> Any:
    """Return a proxy for the follower's stream."""
    bases = tuple(base for base, names in _PROTOCOLS.items() if _has_any(follower.source, *names))
    if bases not in _proxy_classes:
        _proxy_classes[bases] = type("Stream", bases, {})
    return _proxy_classes[bases](follower)


class _Proxy:
    """Forwards attributes to a stream. `_make_proxy` adds the protocols that the stream has."""

    _runstate_follower: Follower

    def __init__(self, follower: Follower) -> None:
        vars(self)["_runstate_follower"] = follower

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return self._runstate_follower.source.__class__  # type: ignore[no-any-return]

    def __getattr__(self, name: str) -> Any:
        if name == "_runstate_follower":  # not set yet in a copy
            raise AttributeError(name)
        follower = self._runstate_follower
        value = getattr(follower.source, name)
        if name in ("close", "aclose"):
            return functools.partial(follower.close, value)
        if name in ("send", "throw") and isinstance(follower.source, Generator):
            return functools.partial(follower.advance, value)
        if name in ("asend", "athrow") and isinstance(follower.source, AsyncGenerator):
            return functools.partial(follower.aadvance, value)
        return value

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._runstate_follower.source, name, value)

    def __repr__(self) -> str:
        return repr(self._runstate_follower.source)


class _Iterable(_Proxy):
    def __iter__(self) -> Any:
        self._runstate_follower.restart(iter)
        return self

    def __next__(self) -> Any:
        return self._runstate_follower.next()


class _AsyncIterable(_Proxy):
    def __aiter__(self) -> Any:
        self._runstate_follower.restart(aiter)
        return self

    async def __anext__(self) -> Any:
        return await self._runstate_follower.anext()


class _Manager(_Proxy):
    def __enter__(self) -> Any:
        return self._runstate_follower.enter(self)

    def __exit__(self, *outcome: Any) -> Any:
        return self._runstate_follower.exit(*outcome)


class _AsyncManager(_Proxy):
    async def __aenter__(self) -> Any:
        return await self._runstate_follower.aenter(self)

    async def __aexit__(self, *outcome: Any) -> Any:
        return await self._runstate_follower.aexit(*outcome)


class _Awaitable(_Proxy):
    def __await__(self) -> Generator[Any, None, Any]:
        return self._runstate_follower.wait().__await__()


_PROTOCOLS: dict[type[_Proxy], tuple[str, ...]] = {
    _Iterable: ("__iter__", "__next__"),
    _AsyncIterable: ("__aiter__", "__anext__"),
    _Manager: ("__enter__",),
    _AsyncManager: ("__aenter__",),
    _Awaitable: ("__await__",),
}
