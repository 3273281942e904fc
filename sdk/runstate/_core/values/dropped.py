"""Find stored fields that a restored value lacks, as when an old worker receives the input of a new producer."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from runstate._core.runtime import native
from runstate._core.runtime.reporting import report
from runstate._core.values import models, shapes
from runstate._core.values.comparison import COLLECTIONS
from runstate._core.values.encoding import Encoder

_REPORTS = 1000  # producers choose the names of fields, so the memory for them needs a limit
_lock = native.Lock()
_reported: set[tuple[str, str]] = set()


def find_dropped(value: Any, data: Any, shape: shapes.Shape) -> set[tuple[str, str]]:
    """Return the type and the field of each part of `data` that was ignored when `value` was restored from it."""
    if value is data or _is_own_form(value, data):
        return set()
    if found := set(_dropped(value, data, shape)):
        with suppress(shapes.Mismatch, RecursionError):  # a class may write keys that it never reads
            found -= set(_dropped(value, Encoder(lossless=False).encode(value, "$"), shape))
    return found


def report_dropped(found: set[tuple[str, str]]) -> None:
    """Warn once per type and field."""
    with _lock:
        new = sorted(found - _reported)[: _REPORTS - len(_reported)]
        _reported.update(new)
    for kind, key in new:
        report(f"dropped the stored field {key!r:.80}, which {kind} lacks; deploy the code that reads a field first")


def _is_own_form(value: Any, data: Any) -> bool:
    """Return whether pydantic would write a model, or a list of models, as `data`. That is faster than a search."""
    if type(value) is list and type(data) is list and len(value) == len(data):
        return all(map(_is_own_form, value, data))
    try:
        return models.is_model(type(value)) and models.dump_model(value, by_alias=True, exclude_unset=True) == data
    except Exception:  # a serializer can raise anything
        return False


def _dropped(value: Any, data: Any, shape: shapes.Shape, ignores: bool = False) -> Iterator[tuple[str, str]]:
    """`ignores` is the setting of the enclosing model, which pydantic applies to its dataclasses and typed dicts."""
    if value is data or not isinstance(data, (dict, list)):
        return
    kind, shape = type(value), shapes.select(shape, value)
    typed_dict = getattr(shape, "typed_dict", "") if kind is dict else ""  # pydantic drops keys from these too
    ignores = models.ignores_unknown_keys(kind) or (ignores and not models.is_model(kind))
    if getattr(kind, "__pydantic_root_model__", False):
        yield from _dropped(value.root, data, shape.part("root"))
    elif isinstance(data, dict) and (typed_dict or models.is_model(kind) or dataclasses.is_dataclass(kind)):
        values, names = value if typed_dict else models.field_values(value), models.names_by_key(kind)
        for key, item in data.items():
            if (name := str(names.get(key, key))) in values:
                yield from _dropped(values[name], item, shape.part(name), ignores)
            elif key not in names and not ignores and not models.reads_any_key(kind):
                yield typed_dict or f"{kind.__module__}.{kind.__qualname__}", key
    elif isinstance(value, dict if isinstance(data, dict) else COLLECTIONS) and len(value) == len(data):
        items = (each.values() if isinstance(each, dict) else each for each in (value, data))
        for index, (item, stored) in enumerate(zip(*items, strict=True)):
            yield from _dropped(item, stored, shape.part(index), ignores)
