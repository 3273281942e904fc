"""Read what a plain `def` declares about its result, because its wrapper must choose how to wait before the call."""

from __future__ import annotations

import enum
import functools
import inspect
import re
from typing import Any

from runstate._core.runtime.threads import is_async
from runstate._core.values.annotations import own_annotations

_GENERIC_TYPE = re.compile(r"(?:\w+\.)*(\w+)(?:\[.*\])?")
_AWAITABLES = {"Awaitable", "Coroutine"}
_ASYNC_OBJECTS = {
    "AsyncIterator",
    "AsyncIterable",
    "AsyncGenerator",
    "AsyncContextManager",
    "AbstractAsyncContextManager",
}


class Returns(enum.Enum):
    """What a call returns."""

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
