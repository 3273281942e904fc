"""Wrap a function in a verb's hooks. The wrapper is of the function's kind: plain, async or a generator."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import AsyncGenerator, Callable, Generator
from types import FrameType, FunctionType
from typing import Any, TypeVar, cast

from runstate._core.runtime.checking import is_checking
from runstate._core.runtime.loop import run_async, run_sync
from runstate._core.runtime.threads import is_async
from runstate._core.work import call_tracking
from runstate.durable.state.routines import keeping_busy
from runstate.errors import ConfigError
from runstate.limits.calls.deferred import Deferred
from runstate.limits.calls.free import FreeHooks
from runstate.limits.calls.hooks import ALONE, CallHooks, Unfinished, call_with_hooks, call_with_hooks_async
from runstate.limits.calls.open_call import OpenCall
from runstate.limits.calls.prediction import FORWARDING, Returns, expected_by, predict
from runstate.limits.calls.results import PLAIN_TYPES, is_stream
from runstate.limits.calls.stacks import LAYERS_MAX, Args, Kwargs, Layer, Stack
from runstate.limits.calls.streams import Follower, follow, start_async_generator
from runstate.runs.run import USE, Run, Use

F = TypeVar("F", bound=Callable[..., Any])

_ENDING = "the last request of a decorated call"
_COLLECT = "collect the items and return them, such as in a list"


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


def _is(test: Callable[[Any], bool], function: Any) -> bool:
    """Apply a test of `inspect` to a function, a callable object, or a partial of either."""
    while isinstance(function, functools.partial):
        function = function.func
    return test(function) or test(type(function).__call__)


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


class _Calls:
    """Makes the calls of one wrapped function."""

    def __init__(self, run: Run, function: Callable[..., Any], layer: Layer) -> None:
        self.function = function
        self.before = layer.only_before
        self._run = run
        self._make = layer.make
        self._layers: tuple[Layer, ...] = (layer,)
        self._inner: tuple[_Calls, ...] = ()  # the adjacent wrappers inside this one, whose requests it merges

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
            return await self.waiting(args, kwargs, _invoke, awaited=True)
        with call_tracking.PREPARING:
            stack = Stack(self._run.current(), self._layers, args, kwargs)
        try:
            return await self.waiting(args, kwargs, _invoke, awaited=True, stack=stack)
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
                return Unfinished(value) if self._continues(hooks, value, awaited=False) else returned(value)

        return self._deliver(run, hooks, call_with_hooks(run, hooks, work, stack or ALONE))

    async def waiting(
        self, args: Args, kwargs: Kwargs, invoke: Callable[..., Any], *, awaited: bool, stack: Stack | None = None
    ) -> Any:
        """Wait for the verb in this task, and call the function through `invoke`. Await its result if `awaited`."""
        run, hooks = self._prepare(args, kwargs, stack)

        async def work() -> Any:
            with call_tracking.calling(self.function) as returned:
                value: Any
                if stack is not None and self._inner:
                    value = self._inner[0].waiting(args, kwargs, invoke, awaited=True, stack=stack)
                else:
                    value = invoke(self.function, args, kwargs)
                if awaited and inspect.isawaitable(value):
                    value = await value
                return Unfinished(value) if self._continues(hooks, value, awaited=awaited) else returned(value)

        return self._deliver(run, hooks, await call_with_hooks_async(run, hooks, work, stack or ALONE))

    async def deferred(
        self, use: Use[Any] | None, args: Args, kwargs: Kwargs, invoke: Callable[..., Any], *, awaited: bool
    ) -> Any:
        """Like `waiting`, for a plain function that was called earlier, under `use`."""
        with call_tracking.setting(USE, use):
            return await self.waiting(args, kwargs, invoke, awaited=awaited)

    async def open_async_generator(self, args: Args, kwargs: Kwargs) -> Follower:
        """Wait for the verb in this task, and create the function's generator."""
        run, hooks = self._prepare(args, kwargs, None)

        async def work() -> Unfinished:
            with call_tracking.calling(self.function):
                return Unfinished(self.function(*args, **kwargs))

        return self._follower(run, hooks, await call_with_hooks_async(run, hooks, work))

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


def _invoke(function: Callable[..., Any], args: Args, kwargs: Kwargs) -> Any:
    return function(*args, **kwargs)


# A plain wrapper that is called by one of the next two knows, from their frame, what an outer wrapper expects of it.


def _invoke_for_coroutine(function: Callable[..., Any], args: Args, kwargs: Kwargs) -> Any:
    return function(*args, **kwargs)


def _invoke_for_async_object(function: Callable[..., Any], args: Args, kwargs: Kwargs) -> Any:
    return function(*args, **kwargs)


def _expected_by(caller: FrameType | None) -> Returns:
    if caller is None:
        return Returns.VALUE
    if caller.f_code is _invoke_for_coroutine.__code__:
        return Returns.COROUTINE
    if caller.f_code is _invoke_for_async_object.__code__:
        return Returns.ASYNC_OBJECT
    return expected_by(caller)


def _plain_wrapper(calls: _Calls) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        kind = _expected_by(sys._getframe().f_back)
        if kind is Returns.VALUE:
            kind = predict(calls.function, args)
        elif kind is Returns.COROUTINE and calls.before and predict(calls.function, args) is not kind:
            kind = Returns.ASYNC_OBJECT  # it may be a task, which a cache in between hands to several callers
        if kind is Returns.VALUE:
            return calls.call_plain(args, kwargs)
        use = USE.get()
        if kind is Returns.ASYNC_OBJECT:
            return Deferred(lambda: calls.deferred(use, args, kwargs, _invoke_for_async_object, awaited=False))
        coroutine: Any = calls.deferred(use, args, kwargs, _invoke_for_coroutine, awaited=True)
        # If the prediction is wrong, the caller may never await it, and Python's warning must name the user's function.
        coroutine.__qualname__ = getattr(calls.function, "__qualname__", None) or repr(calls.function)
        return coroutine

    FORWARDING.add(call.__code__)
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
