"""Record what has changed in the arguments of a step, and make the same changes in a replay, which skips the step.

A *part* is an argument, or a value in one that is no scalar. Its *entries* are its items or fields. A change names a
part by its path, so a replay changes the caller's own objects, and a sorted list keeps its members.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any

from runstate._core.values.models import field_values
from runstate.errors import NonRetryableError

type Restored = dict[tuple[int, Any], object]  # what a routine's replay has written, by a part's ID and a key

_SCALARS = (str, int, float, bool, type(None))
_ABSENT = object()


def refuse_change(step: str, path: str) -> NonRetryableError:
    return NonRetryableError(
        f"{path:.200} has changed while step {step!r} ran. A replay skips the step, and restores only plain data in "
        "lists and dictionaries. Return the new value from the step, and assign it in the caller. If no later code "
        "needs the change, leave the argument out with ignore= or key=."
    )


class ChangedArguments:
    """The arguments in the key of one call, from the time of that call."""

    def __init__(self, arguments: Mapping[str, object]) -> None:
        self._parts: dict[str, tuple[Any, dict[Any, Any]]] = {}
        self._paths: dict[int, str] = {}
        pending = list(arguments.items())
        for path, part in pending:
            if type(part) in _SCALARS or id(part) in self._paths:
                continue
            entries = _entries(part)
            self._parts[path] = part, entries
            self._paths[id(part)] = path
            pending += [(_path(path, part, key), each) for key, each in entries.items() if type(each) not in _SCALARS]

    def describe(self) -> dict[str, Any]:
        """Return the fields of the outcome: the `changes`, and the paths of the entries whose changes are `lost`."""
        changes = []
        lost = []
        for path, part, key, value in self._changes():
            try:
                if not isinstance(part, (list, dict)) or type(key) not in _SCALARS:
                    raise TypeError
                changes.append([path, key] if value is _ABSENT else [path, key, self._encode(value)])
            except (TypeError, RecursionError):
                lost.append(_path(path, part, key))
        return ({"changes": json.dumps(changes)} if changes else {}) | ({"lost": lost} if lost else {})

    def restore(self, outcome: Mapping[str, Any], restored: Restored) -> str | None:
        """Make the changes of a recorded outcome. Return the path of one that is lost, or None.

        A parallel branch may have made some of them while the step ran. Its code has run again, so an entry that it
        has changed stays as it is.
        """
        if not ("changes" in outcome or "lost" in outcome):
            return None
        repeated = {
            _path(path, part, key)
            for path, part, key, value in self._changes()
            if (id(part), key) not in restored or restored[id(part), key] is not value
        }
        for path, key, *data in json.loads(outcome.get("changes", "[]")):
            try:
                part, _ = self._parts[path]
                value = self._decode(*data) if data else _ABSENT
            except KeyError:
                return str(path)
            if not isinstance(part, (list, dict)):  # a deploy has changed its type
                return str(path)
            if _path(path, part, key) not in repeated:
                _write(part, key, value)
                restored[id(part), key] = value
        return next((path for path in outcome.get("lost", ()) if path not in repeated), None)

    def _changes(self) -> Iterator[tuple[str, Any, Any, object]]:
        """Yield the path, the part, the key and the new value of each entry that differs."""
        for path, (part, before) in self._parts.items():
            after = _entries(part)
            kept = {key: each for key, each in before.items() if key in after}
            if list(kept) != list(after)[: len(kept)]:  # a dictionary has another order
                kept = {}
            yield from ((path, part, key, _ABSENT) for key in before if key not in kept)
            for key, value in after.items():
                old = kept.get(key, _ABSENT)
                if not (value is old or (type(value) is type(old) and type(old) in _SCALARS and value == old)):
                    yield path, part, key, value

    def _encode(self, value: Any) -> Any:
        """Return a new value as JSON data. Raises TypeError for a new object that a replay cannot rebuild."""
        if type(value) in _SCALARS:
            return value
        if id(value) in self._paths:
            return {"part": self._paths[id(value)]}
        if type(value) is list:
            return list(map(self._encode, value))
        if type(value) is tuple:
            return {"tuple": list(map(self._encode, value))}
        if type(value) is dict:
            return {"entries": [list(map(self._encode, entry)) for entry in value.items()]}
        raise TypeError

    def _decode(self, data: Any) -> Any:
        match data:
            case {"part": path}:
                return self._parts[path][0]
            case {"tuple": items}:
                return tuple(self._decode(items))
            case {"entries": entries}:
                return dict(self._decode(entries))
            case list():
                return list(map(self._decode, data))
        return data


def _entries(part: Any) -> dict[Any, Any]:
    if isinstance(part, dict):
        return dict(part)
    if isinstance(part, (list, tuple)):
        return dict(enumerate(part))
    if isinstance(part, (set, deque, bytearray)):
        return {"": repr(part)}
    return field_values(part)


def _path(path: str, part: object, key: Any) -> str:
    if isinstance(part, (dict, list, tuple)):
        return f"{path}[{key!r}]"
    return f"{path}.{key}" if key else path


def _write(part: list[Any] | dict[Any, Any], key: Any, value: object) -> None:
    if isinstance(part, list):
        if value is _ABSENT:
            del part[key:]
        else:
            part[key : key + 1] = [value]
    elif value is _ABSENT:
        part.pop(key, None)
    else:
        part[key] = value
