"""Distinguish different calls that have the same `once` key.

A key contains only a bare name and the arguments as JSON. Its format cannot change, because stored results and released
clients share it. The fingerprint contains everything else that identifies the call. The cluster stores the first
fingerprint with the key as opaque text, and returns it to a caller that sends a different one. That caller decides here
whether it is the same work, and otherwise uses its own key.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from runstate._runtime.definitions import Definition, full_name, record_fields

_FORMAT = "py1"
_KEY_CHARACTERS = 512


class Fingerprint(NamedTuple):
    """Digests of a call. They are stored, so a change to how `call`, `function` or `imports` is computed repeats work.

    call: the name, and what JSON loses of the arguments. The other fields are digests of the `Definition`. They are
    empty under an explicit `name=`, which shares with any function.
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
        if not self.function or not other.function:
            return True
        ours, theirs = self.imports.split(","), other.imports.split(",")
        return self.function == other.function and (ours[0] in theirs or theirs[0] in ours)

    def describe_ambiguity(self, other: Fingerprint) -> str | None:
        """Describe a matching call that may be different work nevertheless, or return None."""
        if not self.function or not other.function:
            return None
        if self.code == other.code and self.state != other.state:
            return "the same closure or method bound to other values, as under a decorator without functools.wraps"
        if self.code != other.code and self.directory != other.directory:
            return "a function with a different body, in a file of the same name in another directory"
        return None

    def is_copy(self, other: Fingerprint) -> bool:
        """Return whether a call that does not match looks like the same function, copied or moved to another module."""
        return self.call == other.call and self.code == other.code and self.imports != other.imports

    def own_key(self, key: str) -> str:
        """Return the key for this call when `key` belongs to different work."""
        suffix = "#" + _digest([key, self.call, self.function, self.imports.partition(",")[0]], 32)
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
    details, classes = _records([*args, dict(kwargs)])
    call = _digest([name, bool(kwargs), details], 16)
    if definition is None:
        return Fingerprint(call)
    return Fingerprint(
        call,
        _digest([definition.name, *map(full_name, classes)], 16),
        ",".join(map(_digest, definition.imports)),
        _digest(definition.directory),
        _digest(definition.code),
        _digest([definition.state, None if receiver is None else full_name(receiver)]),
    )


def _records(arguments: list[Any]) -> tuple[list[object], list[type]]:
    """Return the positions, class names and contents of the records among the arguments, and their classes.

    The contents matter because `model_dump`, from which the key is computed, omits some fields, such as a subclass's.
    """
    details: list[object] = []
    classes: list[type] = []
    pending: list[tuple[Any, str, bool, tuple[int, ...]]] = [(arguments, "", False, ())]
    while pending:
        value, path, in_record, parents = pending.pop()
        if value is None or isinstance(value, (str, int, float)):
            if in_record:
                details.append([path, _plain(value)])
            continue
        if id(value) in parents:  # a field that is excluded from the key may refer back to its parent
            continue
        fields: Mapping[Any, Any] | None = record_fields(value)
        if fields is not None:
            details.append([path, "class", type(value).__name__])
            classes.append(type(value))
            in_record = True
        elif isinstance(value, dict):
            fields = {_plain(name): item for name, item in value.items() if isinstance(name, (str, int))}
        else:
            fields = dict(enumerate(value)) if isinstance(value, (list, tuple)) else {}
        parents = (*parents, id(value))
        pending += [(fields[name], f"{path}/{name!a}", in_record, parents) for name in sorted(fields, key=ascii)]
    return details, classes


def _plain(value: str | float | None) -> object:
    """Normalize a scalar as keys do: an enum member is its value, and 1.0 is 1."""
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, float) and not value.is_integer():
        return float(value)
    return value if value is None or isinstance(value, bool) else int(value)


def _digest(value: object, digits: int = 8) -> str:
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:digits]
