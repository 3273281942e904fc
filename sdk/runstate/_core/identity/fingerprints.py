"""Distinguish different calls that have the same `once` key.

A key contains only a bare name and the arguments as JSON. Its format cannot change, because stored results and
runstate-sdk share it. The fingerprint contains everything else that identifies the call. The cluster stores the first
fingerprint with the key as opaque text, and returns it to a caller that sends a different one. That caller decides here
whether it is the same work, and otherwise uses its own key. The cluster cannot decide that, because the rule is not
equality: a script matches every name under which it can be imported, and `name=` matches any function.

A key can also depend on the plain data in a value that holds other objects too, such as connections and locks. Those
digests are stored, so a change to how they are computed repeats work.
"""

from __future__ import annotations

import dis
import enum
import hashlib
import inspect
import itertools
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, time, timedelta
from functools import lru_cache, partial
from types import CodeType, FunctionType, MappingProxyType, MethodType, SimpleNamespace
from typing import Any, NamedTuple

from runstate._core.identity.definitions import (
    SCALARS,
    Definition,
    attributes,
    closure,
    full_name,
    record_fields,
    unwrap,
)
from runstate._core.identity.keys import DICTS, cached_for_rows, canonical_json, from_numpy
from runstate.errors import ConfigError

_FORMAT = "py1"
_KEY_CHARACTERS = 512
_PRIMITIVES = frozenset((str, int, float, bool, type(None)))

_SCALARS = (*SCALARS, bytearray, time, timedelta)
_FUNCTIONS = (FunctionType, MethodType, partial)


class Fingerprint(NamedTuple):
    """Digests of a call. They are stored, so a change to how `call`, `function` or `imports` is computed repeats work.

    call: the name, and what JSON loses of the arguments. The other fields are digests of the `Definition`. They are
    empty under an explicit `name=`, which shares with any function.

    If the arguments hold enums or other values that JSON lacks, `state` continues with two more digests, separated by
    commas: of those values, and of their classes. If the key leaves out `self`, the digest of its class comes last.
    Each is compared only if both calls have it, so a result that was stored without them is still found.
    """

    call: str
    function: str = ""
    imports: str = ""
    directory: str = ""
    code: str = ""
    state: str = ""

    @classmethod
    def parse(cls, text: str) -> Fingerprint:
        """Read a stored fingerprint. One in another client's format matches no call."""
        prefix, *fields = text.split(":")
        return cls(*fields) if prefix == _FORMAT and len(fields) == len(cls._fields) else cls("")

    @property
    def text(self) -> str:
        """The form that the cluster stores."""
        return ":".join((_FORMAT, *self))

    def matches(self, other: Fingerprint) -> bool:
        """Return whether two calls with the same key are the same work."""
        if self.call != other.call:
            return False
        typed = zip(self.state.split(",")[1:], other.state.split(",")[1:], strict=False)
        if any(ours != theirs for ours, theirs in typed):
            return False
        if not self.function or not other.function:
            return True
        ours, theirs = self.imports.split(","), other.imports.split(",")
        return self.function == other.function and (ours[0] in theirs or theirs[0] in ours)

    def has_other_state(self, other: Fingerprint) -> bool:
        """Return whether a matching call has the same body, but other defaults or another class of `self`."""
        is_same_body = bool(self.function and other.function) and self.code == other.code
        return is_same_body and self.state.partition(",")[0] != other.state.partition(",")[0]

    def is_namesake(self, other: Fingerprint) -> bool:
        """Return whether a matching call has a different body, in a file of the same name in another directory."""
        return bool(self.function and other.function) and self.code != other.code and self.directory != other.directory

    def is_copy(self, other: Fingerprint) -> bool:
        """Return whether a call that does not match looks like the same function, copied or moved to another module."""
        return self.call == other.call and self.code == other.code and self.imports != other.imports

    def own_key(self, key: str) -> str:
        """Return the key for this call when `key` belongs to different work."""
        return extend_key(key, self.call, self.function, self.imports.partition(",")[0])


def extend_key(key: str, *digests: str) -> str:
    """Return a key that also depends on `digests`."""
    suffix = "#" + _digest([key, *digests], 32)
    return key[: _KEY_CHARACTERS - len(suffix)] + suffix


def fingerprint(
    name: str,
    definition: Definition | None,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    receiver: type | None = None,
) -> Fingerprint:
    """Return the fingerprint of a call.

    definition: None under an explicit `name=`. args, kwargs: the arguments that the key was computed from.
    receiver: the class of `self`, where a `key=` function may have left it out.
    """
    records, typed = _records([*args, dict(kwargs)])
    call = _digest([name, bool(kwargs), records.details], 16)
    values = f",{_digest(typed.details, 16)}" if typed.details else ""
    if definition is None:
        return Fingerprint(call, state=values)
    classes = f",{_digest([*map(full_name, typed.classes)])}" if values else ""
    owner = None if receiver is None else full_name(receiver)
    if owner is not None:
        classes += f",{_digest(owner)}"
    return Fingerprint(
        call,
        _digest([definition.name, *map(full_name, records.classes)], 16),
        ",".join(map(_digest, definition.imports)),
        _digest(definition.directory),
        _digest(definition.code),
        _digest([definition.state, owner]) + values + classes,
    )


class _Findings(NamedTuple):
    details: list[object]
    classes: list[type]


def _records(arguments: list[Any]) -> tuple[_Findings, _Findings]:
    """Return the positions, class names and contents of the records among the arguments, and their classes.

    The contents matter because `model_dump`, from which the key is computed, omits some fields, such as a subclass's.
    The second result has the same for values that JSON lacks, and for everything inside them.
    """
    records, typed = _Findings([], []), _Findings([], [])
    pending: list[tuple[Any, str, bool, dict[int, Any], _Findings]] = [(arguments, "", False, {}, records)]
    while pending:
        value, path, in_record, parents, found = pending.pop()
        if (kind := type(value)) in _PRIMITIVES:  # most values, which need none of the tests below
            if in_record:
                found.details.append([path, _plain(value) if kind is float else value])
            continue
        if kind is datetime:
            if in_record:
                typed.details.append([path, canonical_json(value)])
            continue
        if kind is list and _PRIMITIVES.issuperset(map(type, value)):
            if in_record:
                found.details.extend([path + step, _plain(value[at])] for at, step in _steps(*range(len(value)))[::-1])
            continue
        value = from_numpy(value)
        if isinstance(value, enum.Enum):  # the key of an IntEnum or a StrEnum is only its value
            typed.details.append([path, "enum", type(value).__name__])
            typed.classes.append(type(value))
        if isinstance(value, (str, int, float)):
            if in_record:
                found.details.append([path, _plain(value)])
            continue
        if id(value) in parents:  # a field that is excluded from the key may refer back to its parent
            continue
        fields: Mapping[Any, Any] | None = record_fields(value)
        members: list[Any] = []
        if fields is not None:
            found.details.append([path, "class", kind.__name__])
            found.classes.append(kind)
            in_record = True
        elif isinstance(value, DICTS):
            fields = {_plain(name): item for name, item in value.items() if isinstance(name, (str, int))}
            members = [(name, item) for name, item in value.items() if not isinstance(name, (str, int))]
            members += [name for name in value if isinstance(name, enum.Enum)]
        elif isinstance(value, (list, tuple, deque)):
            fields, found = dict(enumerate(value)), typed if isinstance(value, deque) else found
        elif isinstance(value, (set, frozenset)):
            fields, members = {}, list(value)
        else:
            if in_record and (text := _key_text(value)):
                typed.details.append([path, text])
            continue
        parents = {**parents, id(value): value}  # keeps temporary pairs alive, so that their IDs are not reused
        pending += [(fields[name], path + step, in_record, parents, found) for name, step in _steps(*fields)]
        if members:
            ordered = enumerate(sorted(members, key=lambda member: (_key_text(member), type(member).__name__)))
            pending += [(member, f"{path}/#{index}", in_record, parents, typed) for index, member in ordered]
    return records, typed


@cached_for_rows
def _steps(*names: Any) -> list[tuple[Any, str]]:
    """Return names in order, each with what it adds to a path."""
    return [(name, f"/{name!a}") for name in sorted(names, key=ascii)]


def _key_text(value: Any) -> str:
    """Return a value as keys write it, or "" if they cannot."""
    with suppress(ConfigError):
        return canonical_json(value)
    return ""


def _plain(value: str | float | None) -> object:
    """Normalize a scalar as keys do: an enum member is its value, and 1.0 is 1."""
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, float) and not value.is_integer():
        return float(value)
    return value if value is None or isinstance(value, bool) else int(value)


def _digest(value: object, digits: int = 8) -> str:
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:digits]


# ---------------------------------------------------------------------- plain data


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
    """Also reads functions and classes, and the attributes of the objects that a function holds directly.

    Of the SDK's own objects, it reads only the attributes that their class lists in `_identified_by`, because the
    others can change when the same work runs again. The order of that list is part of the stored digest.
    """

    def digest_captured(self, function: Any) -> str:
        inner, _, _ = unwrap(function)
        counters, logs = _bookkeeping(inner.__code__) if inspect.isfunction(inner) else ((), ())

        def is_setting(name: str, value: object) -> bool:
            return not (name in logs or (name in counters and type(value) in (int, float)))

        fields = []
        for name, value in captured(function).items():
            if not is_setting(name, value):
                continue
            is_data = issubclass(type(value), (type, tuple, list, dict, *_FUNCTIONS, *_SCALARS))
            if not (is_data or _is_of_sdk(type(value))) and (own := attributes(value)):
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
        if (names := getattr(type(value), "_identified_by", None)) is not None:
            return self._digest_fields("handle", enumerate(getattr(value, name) for name in names))
        return super()._digest_object(value)


def _is_of_sdk(kind: type) -> bool:
    return kind.__module__.startswith("runstate.")


def captured(function: Callable[..., Any]) -> dict[str, Any]:
    """Return what a function holds: its closure's variables, the objects it is bound to, and a partial's arguments."""
    inner, receivers, bound = unwrap(function)
    if not hasattr(inner, "__qualname__"):  # an object with `__call__`
        receivers.append(inner)
    elif inspect.isbuiltin(inner) and not inspect.ismodule(inner.__self__):  # a method such as a dictionary's `get`
        receivers.append(inner.__self__)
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
