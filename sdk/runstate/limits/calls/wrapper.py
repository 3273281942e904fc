"""Wrap a function in a verb's hooks. The wrapper is of the function's kind: plain, async or a generator."""

from __future__ import annotations

import asyncio
import enum
import functools
import inspect
import re
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from types import FunctionType
from typing import Any, TypeVar, cast

from runstate._core.runtime.checking import is_checking
from runstate._core.runtime.loop import run_async, run_sync
from runstate._core.runtime.threads import in_a_loop, is_async
from runstate._core.values.annotations import own_annotations
from runstate._core.work import call_tracking
from runstate.durable.state.routines import keeping_busy
from runstate.errors import ConfigError
from runstate.limits.calls.hooks import ALONE, CallHooks, FreeHooks, Unfinished, call_with_hooks, call_with_hooks_async
from runstate.limits.calls.stacks import LAYERS_MAX, Args, Kwargs, Layer, Stack
from runstate.limits.calls.streams import (
    PLAIN_TYPES,
    Follower,
    OpenCall,
    follow,
    is_async_result,
    is_stream,
    start_async_generator,
)
from runstate.runs.run import USE, Run, Use

F = TypeVar("F", bound=Callable[..., Any])

_ENDING = "the last request of a decorated call"
_COLLECT = "collect the items and return them, such as in a list"
_GENERIC_TYPE = re.compile(r"(?:\w+\.)*(\w+)(?:\[.*\])?")
_AWAITABLES = {"Awaitable", "Coroutine"}
_ASYNC_OBJECTS = {
    "AsyncIterator",
    "AsyncIterable",
    "AsyncGenerator",
    "AsyncContextManager",
    "AbstractAsyncContextManager",
}


def check_callable(function: Callable[..., Any], verb: str) -> None:
    """Raise ConfigError unless `function` is callable."""
    if not callable(function):
        raise ConfigError(f"{verb}: expected a function, not {function!r:.80}")


def check_function(function: Callable[..., Any], verb: str) -> None:
    """Raise ConfigError unless `function` is callable and not a generator function, whose result cannot be stored."""
    check_callable(function, verb)
    if _is(inspect.isgeneratorfunction, function) or _is(inspect.isasyncgenfunction, function):
        raise ConfigError(
            f"{verb}: {function!r:.80} is a generator function, whose result cannot be stored; {_COLLECT}"
        )


def wrap_function(run: Run, function: F, layer: Layer) -> F:
    """Wrap a function so that the layer's hooks run around each call. `run` is that of the decorator's client."""
    calls = _Calls(run, function, layer)
    wrapper: Callable[..., Any]
    if _is(inspect.isasyncgenfunction, function):
        wrapper = _async_generator_wrapper(calls)
    elif _is(inspect.isgeneratorfunction, function) and not layer.only_before:
        wrapper = _generator_wrapper(calls)
    elif is_async(function) or _is(inspect.iscoroutinefunction, function):
        wrapper = _async_wrapper(calls)
    else:
        wrapper = _plain_wrapper(calls)
    # Only the code and closure of an inner wrapper are reliable: `functools.wraps` copies attributes from and onto it.
    if type(function) is FunctionType and function.__code__ == wrapper.__code__:
        calls.stack_on(inspect.getclosurevars(function).nonlocals["calls"])
    return cast(F, call_tracking.mark_wrapper(functools.wraps(function)(wrapper)))


def _is(test: Callable[[Any], bool], function: Any) -> bool:
    """Apply a test of `inspect` to a function, a callable object, or a partial of either."""
    while isinstance(function, functools.partial):
        function = function.func
    return test(function) or test(type(function).__call__)


def _plain_wrapper(calls: _Calls) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        # Outside an event loop, blocking does no harm, and the wrapper of an `async def` may be there to run it.
        if not in_a_loop() or calls.declared is Returns.VALUE:
            return calls.call_plain(args, kwargs)
        use = USE.get()
        if calls.declared is Returns.ASYNC_OBJECT:
            return _Deferred(lambda: calls.deferred(use, args, kwargs, awaited=False))
        coroutine: Any = calls.deferred(use, args, kwargs, awaited=True)
        coroutine.__qualname__ = _name(calls.function)  # for Python's warning, if the caller never awaits it
        return coroutine

    return call


def _async_wrapper(calls: _Calls) -> Callable[..., Any]:
    async def call(*args: Any, **kwargs: Any) -> Any:
        return await calls.call_async(args, kwargs)

    return call


def _generator_wrapper(calls: _Calls) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Generator[Any, Any, Any]:
        return (yield from calls.blocking(args, kwargs))

    return call


def _async_generator_wrapper(calls: _Calls) -> Callable[..., Any]:
    async def call(*args: Any, **kwargs: Any) -> AsyncGenerator[Any, Any]:
        follower = await calls.open_async_generator(args, kwargs)
        follower.closes_when_dropped = False  # the event loop closes this generator
        generator = follower.source
        action, argument = start_async_generator, generator
        while True:
            try:
                item = await follower.aadvance(action, argument)
            except StopAsyncIteration:
                return
            try:
                action = generator.asend
                argument = yield item
            except GeneratorExit:
                await follower.close(generator.aclose)
                raise
            except BaseException as error:
                action, argument = generator.athrow, error

    return call


class _Calls:
    """Makes the calls of one wrapped function."""

    def __init__(self, run: Run, function: Callable[..., Any], layer: Layer) -> None:
        self.function = function
        self.before = layer.only_before
        self._run = run
        self._make = layer.make
        self._layers: tuple[Layer, ...] = (layer,)
        self._inner: tuple[_Calls, ...] = ()  # the adjacent wrappers inside this one, whose requests it merges

    @functools.cached_property
    def declared(self) -> Returns:
        """The kind of result of a plain function. Its annotation may not be complete before the first call."""
        return declared_result(self.function)

    def stack_on(self, inner: _Calls) -> None:
        """Merge requests with those of `function`, which is a wrapper of the same kind, if that is possible."""
        layers = (*self._layers, *inner._layers)
        if inner._run is self._run and len(layers) <= LAYERS_MAX and sum(each.stores_result for each in layers) < 2:
            self._layers, self._inner = layers, (inner, *inner._inner)

    def call_plain(self, args: Args, kwargs: Kwargs) -> Any:
        """Make a blocking call of a plain function."""
        if not self._inner or is_checking():
            return self.blocking(args, kwargs)
        with call_tracking.PREPARING:
            stack = Stack(self._run.current(), self._layers, args, kwargs)
        try:
            return self.blocking(args, kwargs, stack)
        finally:
            if stack.must_finish:
                with keeping_busy(_ENDING):
                    run_sync(stack.finish(), shield=True)

    async def call_async(self, args: Args, kwargs: Kwargs) -> Any:
        """Call an async function."""
        if not self._inner or is_checking():
            return await self.waiting(args, kwargs, awaited=True)
        with call_tracking.PREPARING:
            stack = Stack(self._run.current(), self._layers, args, kwargs)
        try:
            return await self.waiting(args, kwargs, awaited=True, stack=stack)
        finally:
            if stack.must_finish:
                with keeping_busy(_ENDING):
                    await run_async(stack.finish(), shield=True)

    def _prepare(self, args: Args, kwargs: Kwargs, stack: Stack | None) -> tuple[Run, CallHooks]:
        """Return the run and the hooks of a call."""
        with call_tracking.PREPARING:
            if stack is not None:
                return stack.run, stack.enter()
            run = self._run.current()
            if is_checking() and not self._layers[0].stores_result:
                return run, FreeHooks(run)
            return run, self._make(run, args, kwargs)

    def blocking(self, args: Args, kwargs: Kwargs, stack: Stack | None = None) -> Any:
        """Wait for the verb in this thread, and call the function."""
        run, hooks = self._prepare(args, kwargs, stack)

        def work() -> Any:
            with call_tracking.calling(self.function) as returned:
                if stack is not None and self._inner:
                    value = self._inner[0].blocking(args, kwargs, stack)
                else:
                    value = self.function(*args, **kwargs)
                self._check_blocking_result(value)
                return Unfinished(value) if self._continues(hooks, value, awaited=False) else returned(value)

        return self._deliver(run, hooks, call_with_hooks(run, hooks, work, stack or ALONE))

    async def waiting(self, args: Args, kwargs: Kwargs, *, awaited: bool, stack: Stack | None = None) -> Any:
        """Wait for the verb in this task, and call the function. Await its result if `awaited`."""
        run, hooks = self._prepare(args, kwargs, stack)

        async def work() -> Any:
            with call_tracking.calling(self.function) as returned:
                value: Any
                if stack is not None and self._inner:
                    value = self._inner[0].waiting(args, kwargs, awaited=True, stack=stack)
                else:
                    value = self.function(*args, **kwargs)
                if awaited and inspect.isawaitable(value):
                    value = await value
                return Unfinished(value) if self._continues(hooks, value, awaited=awaited) else returned(value)

        return self._deliver(run, hooks, await call_with_hooks_async(run, hooks, work, stack or ALONE))

    async def deferred(self, use: Use[Any] | None, args: Args, kwargs: Kwargs, *, awaited: bool) -> Any:
        """Like `waiting`, for a plain function that was called earlier, under `use`."""
        with call_tracking.setting(USE, use):
            return await self.waiting(args, kwargs, awaited=awaited)

    async def open_async_generator(self, args: Args, kwargs: Kwargs) -> Follower:
        """Wait for the verb in this task, and create the function's generator."""
        run, hooks = self._prepare(args, kwargs, None)

        async def work() -> Unfinished:
            with call_tracking.calling(self.function):
                return Unfinished(self.function(*args, **kwargs))

        return self._follower(run, hooks, await call_with_hooks_async(run, hooks, work))

    def _check_blocking_result(self, value: Any) -> None:
        """Raise ConfigError if a blocking call has an async result that later calls could not handle.

        In an event loop, the next call would block the loop that this result needs in order to release its slot or key.
        A stored result would be returned as a plain value, which the caller cannot await.
        """
        if type(value) in PLAIN_TYPES or not is_async_result(value):
            return
        if not in_a_loop() and not (self._layers[0].stores_result and inspect.isawaitable(value)):
            return
        kind = value.__class__.__name__
        if inspect.iscoroutine(value):
            value.close()
        elif asyncio.isfuture(value):
            value.cancel()
        raise ConfigError(
            f"{_name(self.function)} is not an `async def`, but returned an async result ({kind}). "
            "Decorate an `async def` that awaits this result, or an async generator that yields from it."
        )

    def _continues(self, hooks: CallHooks, value: Any, *, awaited: bool) -> bool:
        """Return whether the call stays open for its result. Raises ConfigError for an unsupported generator."""
        if self.before or type(value) in PLAIN_TYPES:
            return False
        if inspect.isawaitable(value):
            return not awaited
        if hooks.covers_streams:
            return is_stream(value)
        if inspect.isgenerator(value) or inspect.isasyncgen(value):
            raise ConfigError(f"the decorated function returned an unfinished {value.__class__.__name__}; {_COLLECT}")
        return False

    def _deliver(self, run: Run, hooks: CallHooks, value: Any) -> Any:
        return follow(self._follower(run, hooks, value)) if isinstance(value, Unfinished) else value

    def _follower(self, run: Run, hooks: CallHooks, unfinished: Unfinished) -> Follower:
        return Follower(OpenCall(run, hooks, unfinished), unfinished.value)


def _name(function: Callable[..., Any]) -> str:
    return getattr(function, "__qualname__", None) or repr(function)


class Returns(enum.Enum):
    """What a plain `def` returns. Its wrapper must know that before the call, to choose how to wait."""

    VALUE = enum.auto()
    ASYNC_OBJECT = enum.auto()  # for `async with` or `async for`
    COROUTINE = enum.auto()


def declared_result(function: Any) -> Returns:
    """Return the kind of result that the function declares, or else the function that it wraps."""
    if is_async(function):
        return Returns.COROUTINE
    if inspect.isasyncgenfunction(function):
        return Returns.ASYNC_OBJECT
    if isinstance(function, functools.partial):
        return declared_result(function.func)
    if inspect.ismethod(function):
        return declared_result(function.__func__)
    if "__wrapped__" in getattr(function, "__dict__", ()):  # a proxy's `__getattr__` may accept every name
        return declared_result(function.__wrapped__)
    if inspect.isfunction(function):
        return _annotated_result(str(own_annotations(function).get("return")))
    call = type(function).__call__
    return declared_result(call) if inspect.isfunction(call) else Returns.VALUE


def _annotated_result(annotation: str) -> Returns:
    match = _GENERIC_TYPE.fullmatch(annotation)
    if match is None or "] |" in annotation:  # a union may also allow a value
        return Returns.VALUE
    if match[1] in _AWAITABLES:
        return Returns.COROUTINE
    return Returns.ASYNC_OBJECT if match[1] in _ASYNC_OBJECTS else Returns.VALUE


class _Deferred:
    """Stands in for the async result of a plain function, so that the verb can wait without blocking the event loop.

    It is an awaitable, an async context manager and an async iterator. Its first use makes the call.
    """

    def __init__(self, call: Callable[[], Awaitable[Any]]) -> None:
        self._call = call
        self._result: tuple[Any, ...] = ()
        self._iterator: Any = None
        self._closed = False
        self._starting = asyncio.Lock()

    async def _start(self) -> Any:
        async with self._starting:
            if not self._result:
                self._result = (await self._call(),)
        return self._result[0]

    async def _wait(self) -> Any:
        result = await self._start()
        return await result if inspect.isawaitable(result) else result

    def __await__(self) -> Generator[Any, None, Any]:
        return self._wait().__await__()

    async def __aenter__(self) -> Any:
        return await (await self._start()).__aenter__()

    async def __aexit__(self, *outcome: Any) -> Any:
        return await self._result[0].__aexit__(*outcome)

    def __aiter__(self) -> _Deferred:
        return self

    async def __anext__(self) -> Any:
        if self._closed:
            raise StopAsyncIteration
        if self._iterator is None:
            self._iterator = aiter(await self._start())
        return await anext(self._iterator)

    async def asend(self, value: Any) -> Any:
        return await (await self._start()).asend(value)

    async def athrow(self, *error: Any) -> Any:
        return await (await self._start()).athrow(*error)

    async def aclose(self) -> None:
        self._closed = True
        for result in self._result:
            closing = result.aclose() if hasattr(result, "aclose") else result.close()
            if inspect.isawaitable(closing):
                await closing

    def __getattr__(self, name: str) -> Any:
        if not name.startswith("_") and self._result:
            return getattr(self._result[0], name)
        if name == "close":
            return self.aclose
        raise AttributeError(f"{name!r} is not available before the result is awaited, entered or iterated")
