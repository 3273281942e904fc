"""Notice a step that changes its agent's context. A replay skips the step, so later tools would miss that change."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from types import SimpleNamespace
from typing import Any

from runstate._core.runtime.reporting import report_once
from runstate.limits.once import frameworks

VALUES_MAX = 10_000  # that are compared, nearest first

_SCALARS = (str, bytes, int, float, type(None))


@contextmanager
def warning_of_changes(step: str, arguments: Iterable[object]) -> Iterator[None]:
    """Surround the function of a step, and warn if the data of a context among its arguments differs afterwards."""
    watched = [(each, data, _watch(each, data)) for each in arguments for data in frameworks.writable(each)]
    yield
    for context, data, has_changed in watched:
        if has_changed():
            report_once(
                f"{frameworks.describe(context, data)} has changed while step {step!r} ran. A replay skips the "
                "step, so it loses a change that the step has made. Return the value from the step, and assign it in a "
                "tool that calls the step."
            )
            return


def _watch(context: object, data: frameworks.Data) -> Callable[[], bool]:
    """Return a function that tells whether a part of a context has changed since now."""
    read: Callable[[], object] = partial(data.read, context)
    if data.is_copy:
        read = cache(read)  # a value that the step adds or replaces is its own
    before = _snapshot(read)
    return lambda: before is not None and _snapshot(read) not in (before, None)


def _snapshot(read: Callable[[], object]) -> list[object] | None:
    """Return the plain data in a part of a context, breadth first, or None if it cannot be read.

    Of a nested object such as a client, only the class counts. Its own state changes whenever it is used.
    """
    try:
        root = read()
        is_plain = isinstance(root, _SCALARS) or _members(root) is not None
        values, found = [root if is_plain else _public(root)], list[object]()
        for value in values:
            members = _members(value) or ()
            found.append(value if isinstance(value, _SCALARS) and value == value else type(value))  # NaN is unequal
            values.extend(itertools.islice(members, VALUES_MAX - len(values)))
    except Exception:  # another thread may be changing it
        return None
    return found


def _members(value: Any) -> Iterable[object] | None:
    if isinstance(value, dict):
        return itertools.chain.from_iterable(value.items())
    if isinstance(value, (list, tuple, set, frozenset)):
        return value
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return [getattr(value, each.name, None) for each in dataclasses.fields(value) if not each.name.startswith("_")]
    if isinstance(value, SimpleNamespace) or hasattr(type(value), "model_fields"):
        return _public(value).values()
    return None


def _public(value: object) -> dict[str, object]:
    return {name: each for name, each in getattr(value, "__dict__", {}).items() if not name.startswith("_")}
