"""Follow a stream or an awaitable to its end, and finish its `OpenCall` there.

The caller receives a proxy. It has the protocols and attributes of the original, and passes `isinstance` for its class.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from typing import Any

from runstate._core.runtime.signals import call_in
from runstate.limits.calls.open_call import OpenCall
from runstate.limits.calls.results import has_any, is_stream


class Items(list[Any]):
    """The result of a stream for `cost=`: a list of its items, which also has the stream's attributes."""

    def __init__(self, stream: Any) -> None:
        super().__init__()
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._stream, name)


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
        if not has_any(self.source, "__next__", "__anext__") and (self._iterator is self.source or self._exhausted):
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
                if has_any(self.source, "__iter__", "__next__", "__enter__"):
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
        return make_proxy(follower)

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


_closing: set[asyncio.Task[None]] = set()


class _Proxy:
    """Forwards attributes to a stream. `make_proxy` adds the protocols that the stream has."""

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


_proxy_classes: dict[tuple[type[_Proxy], ...], type[_Proxy]] = {}


def make_proxy(follower: Follower) -> Any:
    """Return a proxy for the follower's stream."""
    bases = tuple(base for base, names in _PROTOCOLS.items() if has_any(follower.source, *names))
    if bases not in _proxy_classes:
        _proxy_classes[bases] = type("Stream", bases, {})
    return _proxy_classes[bases](follower)


def follow(follower: Follower) -> Any:
    """Return the caller's replacement for a stream or an awaitable."""
    source = follower.source
    if isinstance(source, asyncio.Future):  # already running, and may never be awaited
        return source.get_loop().create_task(follower.wait())
    if inspect.isawaitable(source) and not has_any(source, "__aenter__", "__aiter__"):
        return follower.wait()
    return make_proxy(follower)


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
