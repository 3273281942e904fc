"""Convert a value to JSON data, and check that it survives the round trip before that is stored.

The value's own types decide the form, so every producer writes the same JSON.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
import json
import math
import typing
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import datetime, time
from fractions import Fraction
from typing import Any

from runstate._core.identity.keys import DICTS, from_numpy, stored_fields
from runstate._core.values import models, shapes
from runstate._core.values.annotations import Namespace, compile_annotation
from runstate._core.values.models import field_values, generic_origin, is_default, is_model, is_secret, model_fields
from runstate._core.values.shapes import ANY, Loader, Mismatch, Model, Shape, format_scalar, is_scalar, key_text
from runstate._core.values.surrogates import encode_utf8, join_surrogates

_ENCODER = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, allow_nan=False)
_SUPPORTED = "JSON types, dataclasses, pydantic models, dates and times, UUIDs, decimals, enums, paths, sets or bytes"

_JSON = (type(None), bool, int, float, str, list, dict)
_PRIMITIVES = frozenset((type(None), bool, int, float, str))
COLLECTIONS = (list, tuple, deque, set, frozenset)
_VALIDATOR_REMEDY = "Make sure that validators, serializers and __post_init__ leave a restored value unchanged"
_BINARY_REMEDY = 'For binary data in a model, set its ser_json_bytes and val_json_bytes to "base64"'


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
        if is_model(kind):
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
            except _SecretMismatch:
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
        if is_model(type(value)):
            if getattr(value, "__pydantic_root_model__", False):
                self._tidy(value.root, data)
            elif isinstance(data, dict):
                self._tidy_model(value, data)
        elif isinstance(data, dict):
            entries = value if isinstance(value, Mapping) else field_values(value)
            if entries.keys() == data.keys():
                self._tidy(list(entries.values()), [data[name] for name in entries])
            elif len(entries) == len(data):
                self._tidy(list(entries.values()), list(data.values()))
        elif isinstance(data, list) and isinstance(value, COLLECTIONS) and len(value) == len(data):
            for item, form in zip(value, data, strict=True):
                if type(item) not in _PRIMITIVES:
                    self._tidy(item, form)
            if isinstance(value, (set, frozenset)):
                data.sort(key=member_order)

    def _tidy_model(self, value: Any, data: dict[str, Any]) -> None:
        declared = model_fields(type(value))
        unset = models.unset_fields(value)
        self.has_unset |= bool(unset)
        omitted = unset if self.omits_unset else ()
        for name, item in field_values(value).items():
            if type(item) in _PRIMITIVES and name not in omitted:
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


# ---------------------------------------------------------------------- the round trip


class _SecretMismatch(Mismatch):
    """JSON holds a mask in place of a secret."""


class Comparison:
    """Compares a value with the one restored from its JSON form.

    Attributes:
        untyped: A part that came back as JSON because no annotation describes it, with its path. A model is preferred.
        changed: Describes a mapping in which a lookup would have another result.
        lost: Describes something else that a program can observe, and that `==` or the JSON form ignores.
    """

    def __init__(self) -> None:
        self.untyped: tuple[str, type] | None = None
        self.changed: str | None = None
        self.lost: str | None = None

    def check(self, value: Any, restored: Any, shape: Shape, path: str, in_union: bool = False) -> None:
        """Raise Mismatch if `restored` has another type or other contents than `value`."""
        value = from_numpy(value)
        shape = shapes.resolve(shape)
        in_union = shape is not ANY and (in_union or (isinstance(shape, shapes.Union) and shape.restores))
        shape = shapes.select(shape, restored)
        kind, other = generic_origin(type(value)), generic_origin(type(restored))
        if is_secret(kind) and (kind is not other or value != restored):
            raise _SecretMismatch(f"{path}: JSON masks the {kind.__name__}. Pass the secret's name instead")
        if isinstance(value, Mapping) and isinstance(restored, DICTS):
            self._check_mapping(value, restored, shape, path, in_union)
        elif isinstance(value, COLLECTIONS) and isinstance(restored, COLLECTIONS):
            if kind is not other and ((in_union and shape.kind is not list) or _loses_type(value, restored, in_union)):
                self._check_conversion(value, restored, path, in_union)
            self._check_items(value, restored, shape, path, in_union)
        elif kind is other and models.is_record(value):
            self._check_record(value, restored, shape, path)
        elif kind is not other and not _is_same_scalar(value, restored):
            self._check_conversion(value, restored, path, in_union)
        elif not _is_equal(value, restored):
            remedy = _BINARY_REMEDY if kind is bytes else _VALIDATOR_REMEDY
            raise Mismatch(f"{path}: {value!r:.60} would come back as {restored!r:.60}. {remedy}")
        elif isinstance(value, (datetime, time)) and _zone(value) != _zone(restored):
            self.lost = (
                f"{path}: JSON keeps the UTC offset, but not the time zone {_zone(value)}. "
                "Convert the value to UTC or to a fixed offset, and pass the zone's name beside it"
            )

    def _check_conversion(self, value: Any, restored: Any, path: str, in_union: bool) -> None:
        """Accept a change of type only to or from JSON, and only where no union has to choose."""
        change = f"{path}: a value of type {type(value).__name__} would come back as {type(restored).__name__}"
        if in_union:
            raise Mismatch(
                f"{change}, because members of the union have the same JSON form. "
                "Remove one of them, or use classes that differ in a Literal field"
            )
        if isinstance(value, str) and isinstance(restored, (bytes, bytearray)):
            raise Mismatch(f"{change}, decoded as Base64. Pass bytes, or annotate it as str")
        if type(restored) in _JSON and restored is not None and type(value) not in _JSON:
            if self.untyped is None or is_model(type(value)):
                self.untyped = (path, type(value))
        elif type(value) not in (*_JSON, tuple) or type(restored) in _JSON:
            raise Mismatch(f"{change}. Name {type(value).__name__} in the annotation, or convert the value")

    def _check_record(self, value: Any, restored: Any, shape: Shape, path: str) -> None:
        ours, theirs = field_values(value), field_values(restored)
        declared = model_fields(type(value))
        for name, item in sorted(ours.items(), key=lambda field: not is_secret(type(field[1]))):
            if getattr(declared.get(name), "exclude", False) and not _is_equal(item, theirs.get(name)):
                raise Mismatch(
                    f"{path}.{name}: the field is excluded from JSON, so it would be lost. Remove exclude=True"
                )
            self.check(item, theirs.get(name), shape.part(name), f"{path}.{name}")
        twins = models.hidden_state(restored)
        for name, item in models.hidden_state(value).items():
            if _is_data(item) and not _is_equal(item, twins.get(name)):
                self.lost = f"{path}.{name}: the attribute is not a field, so JSON lacks it. Make it a field"

    def _check_items(self, value: Any, restored: Any, shape: Shape, path: str, in_union: bool) -> None:
        if isinstance(value, (set, frozenset)) or isinstance(restored, (set, frozenset)):
            self._check_members(value, restored, shape.part(0), path, in_union)
            return
        if isinstance(value, deque) and isinstance(restored, deque) and value.maxlen != restored.maxlen:
            self.lost = f"{path}: JSON lacks the maxlen of the deque. Use a list"
        if len(value) != len(restored):
            raise Mismatch(f"{path}: {len(value)} items would come back as {len(restored)}. Check the validators")
        for index, (item, twin) in enumerate(zip(value, restored, strict=True)):
            self.check(item, twin, shape.part(index), f"{path}[{index}]", in_union)

    def _check_mapping(self, value: Any, restored: Any, shape: Shape, path: str, in_union: bool) -> None:
        if len(value) != len(restored):
            raise Mismatch(f"{path}: {len(value)} keys would come back as {len(restored)}. Check the validators")
        factory = getattr(value, "default_factory", None)
        if isinstance(restored, defaultdict) and factory not in (None, restored.default_factory):
            self.changed = f"{path}: the defaultdict would lose its factory. Annotate it as a dict"
        keys = shape.key if isinstance(shape, shapes.Entries) else ANY
        for (key, item), (twin_key, twin) in zip(in_order(value, restored), restored.items(), strict=True):
            key = from_numpy(key)
            ambiguous = in_union or isinstance(shapes.resolve(keys), shapes.Union)
            if (key is None or isinstance(key, (int, float))) and isinstance(twin_key, str):
                self.changed = (
                    f"{path}: the key {key!r:.40} would come back as a string. "
                    f"Use strings as keys, or an annotation such as dict[{type(key).__name__}, ...]"
                )
            elif ambiguous and keys is not ANY and type(key) is not type(twin_key):
                self._check_conversion(key, twin_key, f"{path} (key {key!r:.40})", True)
            elif type(key) not in _JSON:
                self.check(key, twin_key, keys, f"{path} (key {key!r:.40})", in_union)
            self.check(item, twin, shape.part(key), f"{path}.{key}", in_union)

    def _check_members(self, value: Any, restored: Any, shape: Shape, path: str, in_union: bool) -> None:
        """Compare collections without an order: equal members with each other, and then the rest."""
        ours, theirs = list(value), list(restored)
        try:
            twins = {each: each for each in theirs}
            pairs = [(each, twins[each]) for each in ours if each in twins]
            ours, common = [each for each in ours if each not in twins], {each for each, _ in pairs}
            theirs = [each for each in theirs if each not in common]
        except TypeError:  # a list has members that cannot be hashed
            pairs = []
        for item, twin in pairs:
            self.check(item, twin, shape, f"{path}[]", in_union)
        for item in ours:
            problem = Mismatch(f"{path}: the member {item!r:.60} would be lost. Use a list")
            for twin in theirs:
                try:
                    self.check(item, twin, shape, f"{path}[]", in_union)
                    break
                except Mismatch as error:
                    problem = error
            else:
                raise problem


def is_identical(value: Any, restored: Any) -> bool:
    """Return whether both have the same types and contents, apart from which fields are set.

    It is much faster than `Comparison`, which has to decide if it returns False.
    """
    kind = type(value)
    if kind is not type(restored):
        return False
    if kind in _PRIMITIVES:
        return bool(value == restored)
    if kind is list or kind is tuple:
        return len(value) == len(restored) and _are_identical(value, restored)
    if kind is dict:
        return is_identical([*value, *value.values()], [*restored, *restored.values()])
    if kind is datetime or kind is time:
        is_same_zone = value.tzinfo is restored.tzinfo or _zone(value) is _zone(restored) is None
        return (
            is_same_zone
            and value == restored
            and (value.utcoffset(), value.fold) == (restored.utcoffset(), restored.fold)
        )
    if hasattr(value, "__pydantic_fields_set__"):
        ours, theirs = vars(value), vars(restored)
        if value.__pydantic_private__ or not is_identical(value.__pydantic_extra__, restored.__pydantic_extra__):
            return False
        return list(ours) == list(theirs) and _are_identical(ours.values(), theirs.values())
    if models.is_record(value):
        return not models.hidden_state(value) and is_identical(field_values(value), field_values(restored))
    return value is restored if isinstance(value, enum.Enum) else is_scalar(kind) and _is_equal(value, restored)


def _are_identical(values: Iterable[Any], restored: Iterable[Any]) -> bool:
    for item, twin in zip(values, restored, strict=True):
        if type(item) in _PRIMITIVES:  # a call for each would double the time
            if type(item) is not type(twin) or item != twin:
                return False
        elif not is_identical(item, twin):
            return False
    return True


def _zone(value: datetime | time) -> str | None:
    """Return the name of a time zone whose offset depends on the date."""
    return None if value.tzinfo is None or value.tzinfo.utcoffset(None) is not None else str(value.tzinfo)


def _is_data(value: Any) -> bool:
    """Return whether an attribute holds data, rather than a resource such as a lock or a client."""
    return isinstance(value, (*_JSON, *COLLECTIONS, enum.Enum)) or is_scalar(type(value)) or models.is_record(value)


def in_order(value: Mapping[Any, Any], restored: Mapping[Any, Any]) -> list[tuple[Any, Any]]:
    """Return the entries of `value` in the order of their restored twins. pydantic reorders a TypedDict."""
    if value.keys() == restored.keys():
        own = {key: key for key in value}
        return [(own[key], value[key]) for key in restored]
    return list(value.items())


def _loses_type(value: Any, restored: Any, in_union: bool) -> bool:
    """Return whether a collection of another type is a loss. A tuple may become a list, as everywhere in JSON."""
    if type(restored) is list:
        return not isinstance(value, (list, tuple)) or (in_union and isinstance(value, tuple))
    return hasattr(value, "_fields") and hasattr(restored, "_fields")


def _is_same_scalar(value: Any, restored: Any) -> bool:
    """Return whether values of different classes are interchangeable, such as 1 and 1.0, or Path and PurePath."""
    if isinstance(value, enum.Enum) or isinstance(restored, enum.Enum):
        return False
    if is_scalar(type(restored)):
        return is_scalar(type(value)) and _is_equal(value, restored)
    return (
        type(restored) in (bool, int, float, str)
        and isinstance(value, (int, float, str))
        and _is_equal(value, restored)
    )


def _is_equal(value: Any, restored: Any) -> bool:
    if isinstance(value, (datetime, time)) and isinstance(restored, (datetime, time)):
        return format_scalar(value) == format_scalar(restored)  # == fails across zones in a repeated hour
    try:
        if value is restored or value == restored:
            return True
        if isinstance(value, str) and isinstance(restored, str):
            return join_surrogates(value) == restored
        if not any("__eq__" in vars(base) for base in type(value).__mro__[:-1]):
            return type(value) is type(restored) and getattr(value, "__dict__", 0) == getattr(restored, "__dict__", 0)
        return bool(value != value and restored != restored)  # NaN
    except (ValueError, TypeError, ArithmeticError):  # an array, or a signalling NaN
        return repr(value) == repr(restored)
