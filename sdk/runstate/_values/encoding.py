"""Convert a value to JSON data. The value's own types decide the form, so every producer writes the same JSON."""

from __future__ import annotations

import dataclasses
import enum
import functools
import json
import math
from collections import deque
from collections.abc import Mapping
from typing import Any

from runstate._runtime.surrogates import encode_utf8
from runstate._values import models
from runstate._values.annotations import Namespace, compile_annotation
from runstate._values.comparison import Comparison, SecretMismatch
from runstate._values.scalars import format_scalar, is_scalar
from runstate._values.shapes import ANY, Mismatch, Shape, key_text
from runstate.keys import stored_fields

_ENCODER = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, allow_nan=False)
_SUPPORTED = "JSON types, dataclasses, pydantic models, dates and times, UUIDs, decimals, enums, paths, sets or bytes"


def serialize(data: Any, *, allows_lone_surrogates: bool = False) -> bytes:
    """Return compact JSON text. Raises TypeError, ValueError or RecursionError if `data` is not JSON."""
    return encode_utf8(_ENCODER.encode(data), "backslashreplace" if allows_lone_surrogates else "strict")


def is_form(value: Any, data: Any) -> bool:
    """Return whether `data` is exactly the JSON form of `value`."""
    try:
        form = Encoder(lossless=False).encode(value, "$")
    except Mismatch:
        return False
    return bool(form == data) and isinstance(form, bool) == isinstance(data, bool)


class Encoder:
    """Encodes one value.

    Attributes:
        lossless: Whether to refuse a model that cannot be restored from its JSON form.
        allows_lone_surrogates: Whether to accept a string that has no UTF-8 form.
        typed: The first part that `json.dumps` does not accept, with its path.
    """

    def __init__(self, lossless: bool, allows_lone_surrogates: bool = True) -> None:
        self.lossless = lossless
        self.allows_lone_surrogates = allows_lone_surrogates
        self.typed: tuple[str, type] | None = None

    def encode(self, value: Any, path: str) -> Any:
        """Return the JSON form of a value. Raises Mismatch, or RecursionError if the value contains itself."""
        kind = type(value)
        if value is None or kind in (bool, int):
            return value
        if isinstance(value, (str, int, float)):
            return self._encode_primitive(value, path)
        if isinstance(value, (list, tuple)):
            return [self.encode(item, f"{path}[{index}]") for index, item in enumerate(value)]
        if isinstance(value, dict):
            return self._encode_mapping(value, path)
        self.typed = self.typed or (path, kind)
        if isinstance(value, enum.Enum):
            return self.encode(value.value, path)
        if is_scalar(kind):
            return self._encode_primitive(format_scalar(value), path)
        if models.is_model(kind):
            return self._encode_model(value, path)
        if dataclasses.is_dataclass(kind):
            names = [field.name for field in stored_fields(value) if hasattr(value, field.name)]
            return {name: self.encode(getattr(value, name), f"{path}.{name}") for name in names}
        if isinstance(value, (set, frozenset)):
            return sorted((self.encode(item, f"{path}[]") for item in value), key=_order)
        if isinstance(value, deque):
            return self.encode(list(value), path)
        if isinstance(value, Mapping):
            return self._encode_mapping(value, path)
        raise Mismatch(f"{path}: a value of type {kind.__name__} is not JSON-serializable. Use {_SUPPORTED}")

    def _encode_primitive(self, value: Any, path: str) -> Any:
        if isinstance(value, int):
            return int.__index__(value)
        if isinstance(value, float):
            if not math.isfinite(value):
                raise Mismatch(f"{path}: {value} is not JSON-serializable. Use a finite number or None")
            return float.__float__(value)
        errors = "surrogatepass" if self.allows_lone_surrogates else "strict"
        try:
            return encode_utf8(value, errors).decode(errors=errors)
        except UnicodeEncodeError:
            raise Mismatch(f"{path}: a string with a lone surrogate is not JSON-serializable. Use bytes") from None

    def _encode_mapping(self, value: Mapping[Any, Any], path: str) -> dict[str, Any]:
        data = {}
        for key, item in value.items():
            if isinstance(key, tuple):
                self.typed = self.typed or (f"{path} (a key)", tuple)
            name = key_text(self.encode(key, f"{path} (a key)"))
            if name in data:
                raise Mismatch(f"{path}: two keys have the JSON form {name!r:.60}. Use keys of one type")
            data[name] = self.encode(item, f"{path}.{name}")
        return data

    def _encode_model(self, value: Any, path: str) -> Any:
        """Use the model's aliases, unless it can be restored only from its field names."""
        forms, problems = [], []
        for by_alias in (True, False):
            try:
                data = models.dump_model(value, by_alias)
            except Exception as error:
                raise Mismatch(
                    f"{path}: pydantic cannot serialize the {type(value).__name__} ({error}). "
                    "Change the field's type, or give it a serializer"
                ) from error
            _sort_sets(value, data)
            forms.append(Encoder(self.lossless, self.allows_lone_surrogates).encode(data, path))
            try:
                _check_model(value, forms[-1], path)
                return forms[-1]
            except SecretMismatch:
                raise
            except Mismatch as problem:
                problems.append(problem)
        if self.lossless:
            raise problems[0]
        return forms[0]


def _check_model(value: Any, data: Any, path: str) -> None:
    kind: Any = type(value)
    try:
        restored = models.load_model(kind, data)
    except Exception as error:
        raise Mismatch(
            f"{path}: {kind.__name__} rejects its own JSON form ({error}). "
            "Make its serializers and validators agree, and exclude no required field"
        ) from error
    Comparison().check(value, restored, _model_shape(kind), path)


@functools.lru_cache(maxsize=1024)
def _model_shape(kind: type) -> Shape:
    try:
        return compile_annotation(kind, Namespace({}, {}))
    except Mismatch:
        return ANY  # the comparison finds the field


def _order(data: Any) -> tuple[bool, Any]:
    """Return a sort key for the members of a set, so that its JSON form is the same in every process."""
    return (False, data) if type(data) in (int, float) else (True, json.dumps(data, sort_keys=True))


def _sort_sets(value: Any, data: Any) -> None:
    """Sort the arrays in a model's JSON form that stand for sets. pydantic writes them in iteration order."""
    if models.is_model(type(value)):
        fields = models.field_values(value)
        declared = models.model_fields(type(value))
        if getattr(value, "__pydantic_root_model__", False):
            _sort_sets(value.root, data)
        elif isinstance(data, dict):
            for name, item in fields.items():
                alias = getattr(declared.get(name), "serialization_alias", None)
                _sort_sets(item, data.get(alias if alias in data else name))
    elif isinstance(data, dict):
        entries = value if isinstance(value, Mapping) else models.field_values(value)
        if entries.keys() == data.keys():
            for name, item in entries.items():
                _sort_sets(item, data[name])
        elif len(entries) == len(data):
            _sort_sets(list(entries.values()), list(data.values()))
    elif isinstance(data, list) and isinstance(value, (list, tuple, deque, set, frozenset)) and len(value) == len(data):
        for item, form in zip(value, data, strict=True):
            _sort_sets(item, form)
        if isinstance(value, (set, frozenset)):
            data.sort(key=_order)
