"""Tell results whose work continues after the call, which are streams and awaitables, from ordinary results."""

from __future__ import annotations

import inspect
import sys
from typing import Any

PLAIN_TYPES = (dict, list, str, int, float, bool, tuple, bytes, type(None))  # common results that need no inspection
# These mark files, HTTP responses, database cursors and connections, which are often used without being iterated.
_OTHER_USES = ("read", "status_code", "fetchone", "recv")
_CONTAINER = ("__len__", "__getitem__", "__contains__")


def has_any(value: object, *names: str) -> bool:
    """Return whether the value's class has one of the attributes. A stream's proxy counts as the stream."""
    return any(hasattr(value.__class__, name) for name in names)


def is_stream(value: Any) -> bool:
    """Return whether the value is an iterator, an iterable that can be closed, or a context manager that opens one."""
    if has_any(value, "__next__", "__anext__"):
        # The standard library's iterators, such as `zip` and `csv.reader`, hold nothing unless they can be closed.
        standard = str(value.__class__.__module__).partition(".")[0] in sys.stdlib_module_names
        candidate = not standard or has_any(value, "close", "aclose")
    elif has_any(value, "__iter__", "__aiter__"):
        candidate = has_any(value, "close", "aclose")
    else:
        candidate = has_any(value, "__enter__", "__aenter__") and has_only_protocols(value)
    return candidate and not has_any(value, *_CONTAINER) and not any(hasattr(value, name) for name in _OTHER_USES)


def has_only_protocols(value: Any) -> bool:
    """Return whether the value's class has no public method, so that it is only for `with`, `await` or iteration."""
    return all(name.startswith("_") for name in dir(value.__class__))


def is_async_result(value: Any) -> bool:
    """Return whether the value is an awaitable, or a stream that only async code can use."""
    return inspect.isawaitable(value) or (is_stream(value) and not has_any(value, "__next__", "__iter__", "__enter__"))


def is_unfinished(value: Any) -> bool:
    """Return whether the value is a stream or an awaitable."""
    return inspect.isawaitable(value) or is_stream(value)
