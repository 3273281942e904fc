"""Read JSON that a provider or a caller wrote. A value of the wrong type counts as missing."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

Json = Mapping[str, Any]


def parse(content: bytes) -> Any:
    """Return the JSON value in `content`, or None if there is none."""
    try:
        return json.loads(content)
    except ValueError:
        return None


def at(value: Any, *path: str) -> Any:
    """Return the value at a path of objects, or None."""
    for key in path:
        value = value.get(key) if isinstance(value, dict) else None
    return value


def object_at(value: Any, *path: str) -> dict[str, Any]:
    """Return the object at a path, or {}."""
    value = at(value, *path)
    return value if isinstance(value, dict) else {}


def objects_at(value: Any, *path: str) -> list[dict[str, Any]]:
    """Return the objects in the array at a path."""
    value = at(value, *path)
    return [item for item in value if isinstance(item, dict)] if isinstance(value, list) else []


def text_at(value: Any, *path: str) -> str:
    """Return the string at a path, or ""."""
    value = at(value, *path)
    return value if isinstance(value, str) else ""


def count_at(value: Any, *path: str) -> int:
    """Return the count at a path, or 0."""
    value = at(value, *path)
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    return value if isinstance(value, int) and not isinstance(value, bool) and value > 0 else 0


def unknown_quantities(usage: Any, known: re.Pattern[str], path: str = "") -> Iterator[str]:
    """Yield the dotted paths of the positive numbers in `usage`, except in the fields that `known` matches."""
    if known.fullmatch(path):
        return
    if isinstance(usage, dict):
        for key, value in usage.items():
            yield from unknown_quantities(value, known, f"{path}.{key}" if path else key)
    elif isinstance(usage, list):
        for item in usage:
            yield from unknown_quantities(item, known, path)
    elif isinstance(usage, (int, float)) and not isinstance(usage, bool) and usage > 0:
        yield path
