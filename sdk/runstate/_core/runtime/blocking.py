"""Derive a blocking handle from an async one, with the same signatures, types and docstrings.

An async handle awaits nothing but `run_call`. Under a blocking handle, that blocks instead of suspending, so the
method runs to its end in the caller's thread, without an event loop.

Each method is derived in a line of its own. Editors and type checkers see that line, whereas a dynamic proxy would hide
which calls block. Leases and deliveries are written out, because only a task can be cancelled.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import ContextVar
from types import FunctionType
from typing import TYPE_CHECKING, Any, Concatenate, overload

from runstate._core.runtime.loop import Call, run_async, run_sync

_BLOCKING = ContextVar("runstate_blocking", default=False)


class Blocking[H]:
    """The base of a blocking handle. It has the instance attributes of its async handle, which subclasses annotate."""

    _identified_by = ("_handle",)

    def __init__(self, handle: H) -> None:
        self._handle = handle

    if not TYPE_CHECKING:  # a type checker would accept every name

        def __getattr__(self, name: str) -> Any:
            if name == "_handle" or name not in vars(self._handle):
                raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
            return getattr(self._handle, name)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._handle,)

    def __repr__(self) -> str:
        return repr(self._handle).replace(type(self._handle).__name__, type(self).__name__, 1)


@overload
def blocking[H, **P, R](
    method: Callable[Concatenate[H, P], Coroutine[Any, Any, R]],
) -> Callable[Concatenate[Blocking[H], P], R]: ...


@overload
def blocking[H, **P, R, B](
    method: Callable[Concatenate[H, P], Coroutine[Any, Any, R]], convert: Callable[[R], B]
) -> Callable[Concatenate[Blocking[H], P], B]: ...


@overload
def blocking[H, **P, R, B](
    method: Callable[Concatenate[H, P], R], convert: Callable[[R], B]
) -> Callable[Concatenate[Blocking[H], P], B]: ...


def blocking(method: Callable[..., Any], convert: Callable[[Any], Any] | None = None) -> Callable[..., Any]:
    """Return the blocking version of an async handle's method.

    Args:
        method: The method. It is a plain function if it only returns another handle.
        convert: A class or an annotated function that turns a result with async handles into its blocking version.
    """
    source = _Source(method, convert)

    def call(self: Blocking[Any], /, *args: Any, **kwargs: Any) -> Any:
        return source.call(self._handle, *args, **kwargs)

    # Annotations are text, which `get_type_hints` resolves in the function's globals.
    derived: Any = FunctionType(call.__code__, method.__globals__, method.__name__, closure=call.__closure__)
    # `functools.wraps` would set `__wrapped__`, which makes frameworks take the result for an async function.
    derived.__doc__ = method.__doc__
    derived.__qualname__ = f"Blocking{method.__qualname__}"
    derived.__annotations__ = dict(method.__annotations__)
    if convert is not None:
        is_class = isinstance(convert, type)
        derived.__annotations__["return"] = convert.__name__ if is_class else convert.__annotations__["return"]
    derived.__signature__ = inspect.signature(method).replace(return_annotation=derived.__annotations__["return"])
    return derived  # type: ignore[no-any-return]


class _Source:
    """What a derived method calls. A `once` key would include functions in its closure, but skips the SDK's objects."""

    def __init__(self, method: Callable[..., Any], convert: Callable[[Any], Any] | None) -> None:
        self._run = functools.partial(_run_to_end, method) if inspect.iscoroutinefunction(method) else method
        self._convert = convert

    def call(self, /, *args: Any, **kwargs: Any) -> Any:
        result = self._run(*args, **kwargs)
        return result if self._convert is None else self._convert(result)


def _run_to_end(method: Callable[..., Coroutine[Any, Any, Any]], /, *args: Any, **kwargs: Any) -> Any:
    token = _BLOCKING.set(True)
    try:
        method(*args, **kwargs).send(None)
    except StopIteration as stop:
        return stop.value
    finally:
        _BLOCKING.reset(token)
    raise AssertionError(f"{method.__qualname__} must await nothing but run_call")


def run_call[T](call: Call[T], undelivered: Callable[[T], None] | None = None, *, shield: bool = False) -> Awaitable[T]:
    """Run a handle's coroutine on the private loop, like `run_async`, or like `run_sync` under a blocking handle."""
    run = _run_blocking if _BLOCKING.get() else run_async
    return run(call, undelivered, shield=shield)


async def _run_blocking[T](call: Call[T], undelivered: Callable[[T], None] | None = None, *, shield: bool = False) -> T:
    token = _BLOCKING.set(False)  # the private loop copies this context, and may run a user's callbacks in it
    try:
        return run_sync(call, undelivered, shield=shield)
    finally:
        _BLOCKING.reset(token)
