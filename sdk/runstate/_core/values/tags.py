"""Restore what the JSON form of a step's result and its annotation do not say, such as a tuple or a time zone.

The tags are a tree beside the JSON, so no data can be mistaken for one. A node has only the differences between a
value and the one restored from the annotation:

    type            a name from the tables below, so stored data never selects other code
    items, keys     the nodes of a collection's items and a mapping's keys, by position
    fields, unset   the nodes of a record's fields by name, and the unset fields of a model
    zone, fold, factory, maxlen, number     what the JSON form of that type lacks
    json, utf8, base64                      how a key or bytes were written as text

These names are stored in histories.
"""

from __future__ import annotations

import dataclasses
import enum
import json
import math
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from runstate._core.identity.keys import DICTS, from_numpy
from runstate._core.values import models
from runstate._core.values.encoding import COLLECTIONS, Encoder, in_order, is_identical, member_order
from runstate._core.values.shapes import FACTORIES, Mismatch, parse_scalar

Node = dict[str, Any]

# A subclass comes before its base class.
_SCALARS = (datetime, date, time, timedelta, UUID, Decimal, Fraction, complex, bytes, bytearray)
_PATHS = (Path, PurePosixPath, PureWindowsPath)
_MAPPINGS: tuple[type, ...] = (defaultdict, Counter, OrderedDict, *DICTS)
_TYPES: dict[str, Any] = {kind.__name__: kind for kind in (*_SCALARS, *_PATHS, *_MAPPINGS, *COLLECTIONS, *FACTORIES)}


@dataclasses.dataclass(frozen=True)
class Tagged:
    """The JSON data of a step's result, and the `types` of its record. Each SDK reads only its own entry in those."""

    data: Any
    types: Mapping[str, Any]


def split(encoded: Any) -> tuple[Any, Mapping[str, Any] | None]:
    """Return the JSON data of a step's result, and its `types` if it has any."""
    return (encoded.data, encoded.types) if isinstance(encoded, Tagged) else (encoded, None)


def describe(value: Any, restored: Any) -> Node | None:
    """Return the tags that turn `restored` into `value` as far as tags can, or None if there is nothing to add."""
    value = from_numpy(value)
    if isinstance(value, float) and not math.isfinite(value):
        return {"number": float.__repr__(value)}
    if value is None or isinstance(value, (str, int, float, enum.Enum)):
        return None
    if isinstance(value, COLLECTIONS) and isinstance(restored, COLLECTIONS):
        node = _describe_collection(value, restored)
    elif isinstance(value, Mapping) and isinstance(restored, Mapping):
        node = _describe_mapping(value, restored)
    elif models.is_record(value) and models.is_record(restored):
        node = _describe_record(value, restored)
    else:
        node = _describe_scalar(value, restored)
    return {name: each for name, each in node.items() if each is not None} or None


def _type_name(value: Any, restored: Any, kinds: Iterable[type]) -> str | None:
    """A plain list or dict needs no tag, so an annotation still converts it."""
    kind = next((each for each in kinds if isinstance(value, each)), None)
    return None if kind is None or kind in (list, dict) or isinstance(restored, kind) else kind.__name__


def _describe_each(values: Iterable[Any], restored: Iterable[Any]) -> list[Node | None] | None:
    nodes = list(map(describe, values, restored))
    return nodes if any(nodes) else None


def _describe_collection(value: Any, restored: Any) -> Node:
    node = {"type": _type_name(value, restored, COLLECTIONS), "maxlen": getattr(value, "maxlen", None)}
    if not isinstance(value, (set, frozenset)):
        return node | {"items": _describe_each(value, _sequence(restored))}
    node["items"] = _describe_each(_sequence(value), _sequence(restored))
    try:
        apply(node, restored)
    except Mismatch:  # records that no annotation names have become dicts, which no set can hold
        return {}
    return node


def _sequence(items: Any) -> Any:
    """Return the items of a collection in the order of its JSON form."""
    if not isinstance(items, (set, frozenset)):
        return items
    return sorted(items, key=lambda item: member_order(Encoder(lossless=False, is_tagged=True).encode(item, "$")))


def _describe_mapping(value: Any, restored: Any) -> Node:
    entries = in_order(value, restored)
    keys = list(map(_describe_key, (key for key, _ in entries), restored))
    node = {
        "type": _type_name(value, restored, _MAPPINGS),
        "keys": keys if any(keys) else None,
        "items": _describe_each((item for _, item in entries), restored.values()),
    }
    if isinstance(value, defaultdict):
        if value.default_factory in (None, *FACTORIES):
            return node | {"type": "defaultdict", "factory": getattr(value.default_factory, "__name__", None)}
        node["type"] = None  # a function cannot be stored
    return node


def _describe_key(key: Any, restored: Any) -> Node | None:
    """A key whose JSON form is no string has been written as JSON text."""
    if isinstance(key, str) or not isinstance(restored, str):
        return describe(key, restored)
    form = Encoder(lossless=False, is_tagged=True).encode(key, "$")
    if isinstance(form, str):
        return describe(key, restored)
    node = {"json": True, **(describe(key, form) or {})}
    with suppress(Mismatch, TypeError):  # a record that no annotation names stays text
        hash(_apply_key(node, restored))
        return node
    return None


def _describe_record(value: Any, restored: Any) -> Node:
    theirs = models.field_values(restored)
    fields = {name: describe(item, theirs.get(name)) for name, item in models.field_values(value).items()}
    return {
        "fields": {name: node for name, node in fields.items() if node} or None,
        "unset": models.unset_fields(value) or None,
    }


def _describe_scalar(value: Any, restored: Any) -> Node:
    if is_identical(value, restored):
        return {}
    name = _type_name(value, None, (*_SCALARS, *_PATHS))
    node: Node = {"type": name}
    if isinstance(value, (datetime, time)):
        node |= {"zone": getattr(value.tzinfo, "key", None), "fold": value.fold or None}
    # pydantic writes bytes as UTF-8 text where it can, and takes any text, even Base64, for the content.
    for candidate in (node, node | {"utf8": True}, node | {"base64": True}) if name else ():
        with suppress(Mismatch):
            if is_identical(twin := apply(candidate, restored), value) or twin == value:
                return candidate
    return {}


def apply(node: Node | None, restored: Any) -> Any:
    """Return a value with its tags applied. Its records are changed in place. Raises Mismatch.

    After a deploy, the annotation may restore another kind of value than the tags expect. That value stays as it is.
    """
    if not node:
        return restored
    try:
        kind = _TYPES[node["type"]] if node.get("type") else type(restored)
        if "number" in node:
            return float(node["number"])
        if models.is_record(restored):
            return _apply_record(node, restored)
        if isinstance(restored, Mapping) and issubclass(kind, Mapping):
            return _apply_mapping(node, kind, restored)
        if isinstance(restored, COLLECTIONS) and issubclass(kind, COLLECTIONS):
            return _apply_collection(node, kind, restored)
        return _apply_scalar(node, kind, restored) if node.get("type") and kind in (*_SCALARS, *_PATHS) else restored
    except (ValueError, TypeError, LookupError, ArithmeticError) as error:
        raise Mismatch(f"{restored!r:.60} does not fit its recorded type ({error})") from error


def _apply_collection(node: Node, kind: Any, restored: Any) -> Any:
    items = list(restored)
    if node.get("items"):
        items = [apply(*each) for each in zip(node["items"], _sequence(restored), strict=True)]
    if kind is deque:
        return deque(items, node.get("maxlen"))
    return kind(*items) if hasattr(kind, "_fields") else kind(items)


def _apply_mapping(node: Node, kind: Any, restored: Any) -> Any:
    plain = [None] * len(restored)
    keys = [_apply_key(*each) for each in zip(node.get("keys", plain), restored, strict=True)]
    items = [apply(*each) for each in zip(node.get("items", plain), restored.values(), strict=True)]
    entries = dict(zip(keys, items, strict=True))
    return defaultdict(_TYPES.get(node.get("factory", "")), entries) if kind is defaultdict else kind(entries)


def _apply_key(node: Node | None, restored: Any) -> Any:
    is_text = node is not None and "json" in node and isinstance(restored, str)
    return apply(node, json.loads(restored) if is_text else restored)


def _apply_record(node: Node, restored: Any) -> Any:
    extras = getattr(restored, "__pydantic_extra__", None) or {}
    for name, item in models.field_values(restored).items():
        if part := node.get("fields", {}).get(name):
            if name in extras:
                extras[name] = apply(part, item)
            else:
                object.__setattr__(restored, name, apply(part, item))  # the record may be frozen
    getattr(restored, "__pydantic_fields_set__", set()).difference_update(node.get("unset", ()))
    return restored


def _apply_scalar(node: Node, kind: Any, restored: Any) -> Any:
    if "base64" in node and isinstance(restored, (bytes, bytearray)):
        restored = restored.decode()
    if isinstance(restored, str):
        restored = kind(restored.encode()) if "utf8" in node else parse_scalar(kind, restored)
    if not isinstance(restored, (datetime, time)):
        return restored
    zone = ZoneInfo(node["zone"]) if node.get("zone") else restored.tzinfo
    return restored.replace(tzinfo=zone, fold=node.get("fold") or 0)
