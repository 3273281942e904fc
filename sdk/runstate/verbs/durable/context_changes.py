"""Notice a step that changes its agent's context. A replay skips the step, so later tools would miss that change."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from operator import attrgetter
from types import SimpleNamespace
from typing import Any

from runstate._runtime.reporting import report_once
from runstate.verbs.once import frameworks

VALUES_MAX = 10_000  # that are compared, nearest first

_SCALARS = (str, bytes, int, float, type(None))


@contextmanager
def warning_of_changes(step: str, arguments: Iterable[object]) -> Iterator[None]:
    """Surround the function of a step, and warn if the data of a context among its arguments differs afterwards."""
    watched = [(each, path, _snapshot(each, path)) for each in arguments for path in frameworks.writable(each)]
    yield
    for context, path, before in watched:
        if before is not None and _snapshot(context, path) not in (before, None):
            report_once(
                f"{type(context).__name__}.{path} has changed while step {step!r} ran. A replay skips the step, so it "
                "loses a change that the step has made. Return the value from the step, and assign it in a tool that "
                "calls the step."
            )
            return


def _snapshot(context: object, path: str) -> list[object] | None:
    """Return the plain data in an attribute, breadth first, or None if it cannot be read.

    Of a nested object such as a client, only the class counts. Its own state changes whenever it is used.
    """
    try:
        root = attrgetter(path)(context)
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
