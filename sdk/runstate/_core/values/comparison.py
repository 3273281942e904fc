"""Check that a value survives the round trip through JSON, before the JSON is stored."""

from __future__ import annotations

import enum
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from datetime import datetime, time
from typing import Any

from runstate._core.identity.keys import DICTS, from_numpy
from runstate._core.values import models, shapes
from runstate._core.values.models import field_values, generic_origin, is_model, is_secret, model_fields
from runstate._core.values.scalars import format_scalar, is_scalar
from runstate._core.values.shapes import ANY, Mismatch, Shape
from runstate._core.values.surrogates import join_surrogates

_JSON = (type(None), bool, int, float, str, list, dict)
PRIMITIVES = frozenset((type(None), bool, int, float, str))
COLLECTIONS = (list, tuple, deque, set, frozenset)
_VALIDATOR_REMEDY = "Make sure that validators, serializers and __post_init__ leave a restored value unchanged"
_BINARY_REMEDY = 'For binary data in a model, set its ser_json_bytes and val_json_bytes to "base64"'


class SecretMismatch(Mismatch):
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
            raise SecretMismatch(f"{path}: JSON masks the {kind.__name__}. Pass the secret's name instead")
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
    if kind in PRIMITIVES:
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
        if type(item) in PRIMITIVES:  # a call for each would double the time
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
