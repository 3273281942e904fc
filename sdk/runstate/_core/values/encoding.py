"""Convert a value to JSON data. The value's own types decide the form, so every producer writes the same JSON."""

from __future__ import annotations

import dataclasses
import enum
import functools
import json
import math
import typing
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from fractions import Fraction
from typing import Any

from runstate._core.identity.keys import from_numpy, stored_fields
from runstate._core.values import models
from runstate._core.values.annotations import Namespace, compile_annotation
from runstate._core.values.comparison import COLLECTIONS, PRIMITIVES, Comparison, SecretMismatch, is_identical
from runstate._core.values.defaults import is_default
from runstate._core.values.scalars import format_scalar, is_scalar
from runstate._core.values.shapes import Loader, Mismatch, Model, Shape, key_text
from runstate._core.values.surrogates import encode_utf8

_ENCODER = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, allow_nan=False)
_SUPPORTED = "JSON types, dataclasses, pydantic models, dates and times, UUIDs, decimals, enums, paths, sets or bytes"


def serialize(data: Any, *, allows_lone_surrogates: bool = False) -> bytes:
    """Return compact JSON text. Raises TypeError, ValueError or RecursionError if `data` is not JSON."""
    return encode_utf8(_ENCODER.encode(data), "backslashreplace" if allows_lone_surrogates else "strict")


def is_form(value: Any, data: Any, omits_unset: bool = False) -> bool:
    """Return whether `data` is exactly the JSON form of `value`."""
    try:
        form = Encoder(lossless=False, omits_unset=omits_unset).encode(value, "$")
    except Mismatch:
        return False
    return bool(form == data) and isinstance(form, bool) == isinstance(data, bool)


LOADER = Loader(is_form)


@dataclasses.dataclass
class Encoder:
    """Encodes one value.

    Attributes:
        lossless: Whether to refuse a model that cannot be restored from its JSON form.
        allows_lone_surrogates: Whether to accept a string that has no UTF-8 form.
        is_tagged: Whether to accept the numbers that only tags can restore, and write them as strings.
        omits_unset: Whether to leave out the unset fields of models that a receiver fills in alike.
        typed: The first part that `json.dumps` does not accept, with its path.
        has_unset: Whether a model has an unset field.
        identical: The last model that its class has restored without any difference.
    """

    lossless: bool
    allows_lone_surrogates: bool = True
    is_tagged: bool = False
    omits_unset: bool = False
    typed: tuple[str, type] | None = None
    has_unset: bool = False
    identical: Any = None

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
        if (number := from_numpy(value)) is not value:
            return self.encode(number, path)
        self.typed = self.typed or (path, kind)
        if isinstance(value, enum.Enum):
            return self.encode(value.value, path)
        if is_scalar(kind) or (self.is_tagged and kind in (complex, Fraction)):
            return self._encode_primitive(format_scalar(value), path)
        if models.is_model(kind):
            return self._encode_model(value, path)
        if dataclasses.is_dataclass(kind):
            names = [field.name for field in stored_fields(value) if hasattr(value, field.name)]
            return {name: self.encode(getattr(value, name), f"{path}.{name}") for name in names}
        if isinstance(value, (set, frozenset)):
            return sorted((self.encode(item, f"{path}[]") for item in value), key=member_order)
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
                if self.is_tagged:
                    return json.dumps(value)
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
            forms.append(self._model_form(value, by_alias, path))
            try:
                if _check_model(value, forms[-1], path):
                    self.identical = value
                return forms[-1]
            except SecretMismatch:
                raise
            except Mismatch as problem:
                problems.append(problem)
        if self.lossless:
            raise problems[0]
        return forms[0]

    def _model_form(self, value: Any, by_alias: bool, path: str) -> Any:
        inner = Encoder(self.lossless, self.allows_lone_surrogates, self.is_tagged)
        try:
            data = models.dump_model(value, by_alias)
        except Exception as error:
            try:  # pydantic refuses binary data and NumPy's numbers, which this class accepts
                data = inner.encode(models.dump_model(value, by_alias, mode="python"), path)
            except Exception:
                raise Mismatch(
                    f"{path}: pydantic cannot serialize the {type(value).__name__} ({error}). "
                    "Change the field's type, or give it a serializer"
                ) from error
        self._tidy(value, data)
        with suppress(TypeError, ValueError):  # the slower way names the part that is not JSON
            return json.loads(serialize(data))
        return inner.encode(data, path)

    def _tidy(self, value: Any, data: Any) -> None:
        """In a model's JSON form, omit unset fields and sort sets, which pydantic writes in iteration order."""
        if models.is_model(type(value)):
            if getattr(value, "__pydantic_root_model__", False):
                self._tidy(value.root, data)
            elif isinstance(data, dict):
                self._tidy_model(value, data)
        elif isinstance(data, dict):
            entries = value if isinstance(value, Mapping) else models.field_values(value)
            if entries.keys() == data.keys():
                self._tidy(list(entries.values()), [data[name] for name in entries])
            elif len(entries) == len(data):
                self._tidy(list(entries.values()), list(data.values()))
        elif isinstance(data, list) and isinstance(value, COLLECTIONS) and len(value) == len(data):
            for item, form in zip(value, data, strict=True):
                if type(item) not in PRIMITIVES:
                    self._tidy(item, form)
            if isinstance(value, (set, frozenset)):
                data.sort(key=member_order)

    def _tidy_model(self, value: Any, data: dict[str, Any]) -> None:
        declared = models.model_fields(type(value))
        unset = models.unset_fields(value)
        self.has_unset |= bool(unset)
        omitted = unset if self.omits_unset else ()
        for name, item in models.field_values(value).items():
            if type(item) in PRIMITIVES and name not in omitted:
                continue
            alias = getattr(declared.get(name), "serialization_alias", None)
            key = alias if alias in data else name
            if name in omitted and _can_omit(item, declared[name]):
                data.pop(key, None)
            else:
                self._tidy(item, data.get(key))


def _can_omit(item: Any, field: Any) -> bool:
    """Return whether an unset field can be left out. A generated value cannot, nor a constant that names the class."""
    if item is None and field.is_required():  # a provider's reply may lack any field
        return True
    if typing.get_origin(field.annotation) is typing.Literal and len(typing.get_args(field.annotation)) == 1:
        return False
    if field.default_factory is not None and isinstance(item, (*COLLECTIONS, dict)):
        return not item
    return is_default(item, field)


def _check_model(value: Any, data: Any, path: str) -> bool:
    """Return whether a model comes back identical. Raises Mismatch if it does not come back equal."""
    kind: Any = type(value)
    shape = _model_shape(kind)
    try:
        restored = shape.load(data, path, LOADER)
    except Exception as error:
        raise Mismatch(
            f"{path}: {kind.__name__} rejects its own JSON form ({error}). "
            "Make its serializers and validators agree, and exclude no required field"
        ) from error
    if is_identical(value, restored):
        return True
    Comparison().check(value, restored, shape, path)
    return False


@functools.lru_cache(maxsize=1024)
def _model_shape(kind: type) -> Shape:
    try:
        return compile_annotation(kind, Namespace({}, {}))
    except Mismatch:
        return Model(kind)  # the comparison finds the field


def member_order(data: Any) -> tuple[bool, Any]:
    """Return a sort key for the members of a set, so that its JSON form is the same in every process."""
    return (False, data) if type(data) in (int, float) else (True, json.dumps(data, sort_keys=True))
