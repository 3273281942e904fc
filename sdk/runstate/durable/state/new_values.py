"""Store the values that a step has put into its arguments. They have no annotation, so their form names their class."""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Iterable, Mapping
from typing import Any

from runstate._core.values import models, tags
from runstate._core.values.encoding import Encoder, is_identical
from runstate._core.values.shapes import is_scalar
from runstate.durable.history.exceptions import find_class

SCALARS = (str, int, float, bool, type(None))

_COLLECTIONS = {kind.__name__: kind for kind in (tuple, set, frozenset)}


class NewValues:
    """Converts the values of one outcome, in their order. `parts` has the objects that the arguments had, by path.

    Attributes:
        objects: The new ones so far, each after its members. A second use of one has only its position.
    """

    def __init__(self, parts: Mapping[str, object]) -> None:
        self.objects: list[object] = []
        self._parts = parts
        self._paths = {id(part): path for path, part in parts.items()}
        self._positions: dict[int, int] = {}

    def encode(self, values: Iterable[object]) -> list[Any]:
        """Return JSON data. Raises TypeError for an object that a replay cannot rebuild."""
        count = len(self.objects)
        try:
            return list(map(self._encode, values))
        except Exception:
            for each in self.objects[count:]:
                del self._positions[id(each)]
            del self.objects[count:]
            raise

    def _encode(self, value: Any) -> Any:
        if type(value) in SCALARS:
            return value
        if id(value) in self._paths:
            return {"part": self._paths[id(value)]}
        if id(value) in self._positions:
            return {"again": self._positions[id(value)]}
        data = self._describe(value)
        self._positions[id(value)] = len(self.objects)
        self.objects.append(value)
        return data

    def _describe(self, value: Any) -> Any:
        kind = type(value)
        if kind is list:
            return self.encode(value)
        if kind in _COLLECTIONS.values():
            return {kind.__name__: self.encode(value)}
        if kind is dict:
            return {"entries": list(map(self.encode, value.items()))}
        if isinstance(value, enum.Enum):
            return {"class": _name(kind), "member": self._encode(value.value)}
        if models.is_record(value) and not models.hidden_state(value):
            fields = {name: self._encode(each) for name, each in models.field_values(value).items()}
            return {"class": _name(kind), "fields": fields, "unset": models.unset_fields(value)}
        if is_scalar(kind):
            text = Encoder(lossless=False, is_tagged=True).encode(value, "$")
            node = tags.describe(value, text)
            if is_identical(value, tags.apply(node, text)):
                return {"text": text, "tags": node}
        raise TypeError

    def decode(self, data: Any) -> Any:
        match data:
            case {"part": path}:
                return self._parts[path]
            case {"again": position}:
                return self.objects[position]
            case dict() | list():
                self.objects.append(value := self._build(data))
                return value
        return data

    def _build(self, data: Any) -> Any:
        match data:
            case list():
                return list(map(self.decode, data))
            case {"entries": entries}:
                return {self.decode(key): self.decode(each) for key, each in entries}
            case {"text": text, "tags": node}:
                return tags.apply(node, text)
            case {"class": name, "member": member} if issubclass(kind := find_class(*name), enum.Enum):
                return kind(self.decode(member))
            case {"class": name, "fields": fields, "unset": unset}:
                return _record(find_class(*name), {key: self.decode(each) for key, each in fields.items()}, unset)
        [(name, items)] = data.items()
        return _COLLECTIONS[name](map(self.decode, items))


def _name(kind: type) -> list[str]:
    if "<locals>" in kind.__qualname__:
        raise TypeError
    return [kind.__module__, kind.__qualname__]


def _record(kind: Any, fields: dict[str, Any], unset: list[str]) -> Any:
    """Rebuild a model or a dataclass without its constructor, which has seen the values before."""
    if hasattr(kind, "model_construct"):
        return kind.model_construct(_fields_set=fields.keys() - set(unset), **fields)
    record = object.__new__(kind)
    for field in dataclasses.fields(kind):  # a deploy may have added one
        if field.name in fields or field.default is not dataclasses.MISSING:
            object.__setattr__(record, field.name, fields.get(field.name, field.default))
        elif field.default_factory is not dataclasses.MISSING:
            object.__setattr__(record, field.name, field.default_factory())
        else:
            raise TypeError
    return record
