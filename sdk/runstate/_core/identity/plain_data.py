"""Hash all plain data in a value that may also hold other objects, such as connections and locks.

The digests are part of stored keys, so a change to how they are computed repeats work.
"""

from __future__ import annotations

import dis
import hashlib
import inspect
import itertools
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import time, timedelta
from functools import lru_cache, partial
from types import CodeType, FunctionType, MappingProxyType, MethodType, SimpleNamespace
from typing import Any

from runstate._core.identity.definitions import SCALARS, attributes, closure, full_name, record_fields, unwrap
from runstate._core.identity.keys import canonical_json
from runstate.errors import ConfigError

_SCALARS = (*SCALARS, bytearray, time, timedelta)
_FUNCTIONS = (FunctionType, MethodType, partial)


class DataReader:
    """Reads scalars, containers and records, at any depth. A digest is "" if there is no plain data.

    Attributes:
        opaque: The class of the first other object that it has met, or None.
        has_private: Whether it has met a model with private attributes, which the key of an argument omits.
    """

    def __init__(self) -> None:
        self.opaque: type | None = None
        self.has_private = False
        self._read: dict[int, tuple[object, str]] = {}  # it keeps the objects, so that their IDs are not reused

    def digest(self, value: Any) -> str:
        kind = type(value)  # not isinstance, which would evaluate a lazy proxy
        if issubclass(kind, _SCALARS):
            return "" if value is None else _scalar(value)
        if id(value) not in self._read:
            self._read[id(value)] = value, ""  # a reference back to it adds nothing
            self._read[id(value)] = value, self._digest_object(value)
        return self._read[id(value)][1]

    def _digest_object(self, value: Any) -> str:
        kind = type(value)
        if (fields := record_fields(value)) is not None:
            private = getattr(value, "__pydantic_private__", None) or {}
            self.has_private |= bool(private)
            return self._digest_fields(kind.__name__, {**fields, **private}.items())
        if issubclass(kind, (list, tuple, deque)):
            return self._digest_fields("list", enumerate(list(value)))
        if issubclass(kind, (set, frozenset)):
            return _combine("set", map(self.digest, list(value)))
        if issubclass(kind, (dict, MappingProxyType)) or kind.__name__ == "frozendict":
            return _combine("dict", map(self.digest, list(value.items())))
        if kind is SimpleNamespace:
            return self._digest_fields("namespace", vars(value).items())
        if kind.__module__ == "pydantic.networks":
            return _scalar(str(value))
        self.opaque = self.opaque or kind
        return ""

    def _digest_fields(self, label: str, fields: Iterable[tuple[object, object]]) -> str:
        digests = ((name, self.digest(value)) for name, value in list(fields))
        return _combine(label, (f"{name}={digest}" for name, digest in digests if digest))


class _CaptureReader(DataReader):
    """Also reads functions and classes, and the attributes of the objects that a function holds directly."""

    def digest_captured(self, function: Any) -> str:
        inner, _, _ = unwrap(function)
        counters, logs = _bookkeeping(inner.__code__) if inspect.isfunction(inner) else ((), ())

        def is_setting(name: str, value: object) -> bool:
            return not (name in logs or (name in counters and type(value) in (int, float)))

        fields = []
        for name, value in captured(function).items():
            if not is_setting(name, value) or type(value).__module__.startswith("runstate."):
                continue
            is_data = issubclass(type(value), (type, tuple, list, dict, *_FUNCTIONS, *_SCALARS))
            if not is_data and (own := attributes(value)):
                fields += [(f"{name}.{each}", own[each]) for each in own if is_setting(each, own[each])]
            else:
                fields.append((name, value))
        return self._digest_fields("captured", fields)

    def _digest_object(self, value: Any) -> str:
        if issubclass(type(value), type):
            return full_name(value)
        if issubclass(type(value), _FUNCTIONS):
            inner, _, _ = unwrap(value)
            name = full_name(inner if hasattr(inner, "__qualname__") else type(inner))
            return _combine("function", [name, self.digest_captured(value)])
        return super()._digest_object(value)


def captured(function: Callable[..., Any]) -> dict[str, Any]:
    """Return what a function holds: its closure's variables, the objects it is bound to, and a partial's arguments."""
    inner, receivers, bound = unwrap(function)
    if not hasattr(inner, "__qualname__"):  # an object with `__call__`
        receivers.append(inner)
    variables = closure(inner) if inspect.isfunction(inner) else {}
    variables.pop(getattr(inner, "__name__", ""), None)  # a recursive function, or its earlier definition
    return variables | {str(position): each for position, each in enumerate([*receivers, *bound])}


def digest_captured(function: Callable[..., Any]) -> str:
    """Return the digest of the plain values that a function holds at this moment, or "" if it has none."""
    return _CaptureReader().digest_captured(function)


@lru_cache(maxsize=1024)
def _bookkeeping(code: CodeType) -> tuple[frozenset[str], frozenset[str]]:
    """Return the variables and attributes that a body assigns, and those that it only adds to.

    A counter or a log differs whenever the function is defined again, although the work is the same.
    """
    instructions = list(dis.get_instructions(code))
    assigned = {each.argval for each in instructions if each.opname in ("STORE_DEREF", "STORE_ATTR")}
    added_to = set[str]()
    read = set[str]()
    for load, following in itertools.pairwise(instructions):
        if load.opname in ("LOAD_DEREF", "LOAD_ATTR"):
            adds = following.opname == "LOAD_ATTR" and following.argval in ("append", "extend", "add")
            (added_to if adds else read).add(load.argval)
    return frozenset(assigned), frozenset(added_to - read)


def _scalar(value: object) -> str:
    with suppress(ConfigError):
        return canonical_json(value)
    return ascii(value)  # such as NaN


def _combine(label: str, digests: Iterable[str]) -> str:
    found = sorted(filter(None, digests))
    return hashlib.sha256(ascii([label, found]).encode()).hexdigest() if found else ""
