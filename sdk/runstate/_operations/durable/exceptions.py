"""Record an exception as JSON, and rebuild it. A history never makes a worker import a module."""

from __future__ import annotations

import ast
import math
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import reduce
from typing import Any

REDACTED = "[redacted]"

_DEPTH_MAX = 4


def redact(text: str, secrets: Iterable[str]) -> str:
    """Return a text without the secrets, which must look the same in JSON."""
    for secret in sorted(secrets, key=len, reverse=True):
        text = text.replace(secret, REDACTED)
    return text


def describe(error: BaseException, secrets: Iterable[str] = ()) -> dict[str, Any]:
    """Return an exception's classes, and those of its arguments and attributes that are JSON, without the secrets."""
    text = type(error).__name__
    with suppress(Exception):  # from a faulty `__str__`
        text = str(error)
    args = error.args
    if isinstance(error, OSError) and error.filename is not None:  # which `args` omits
        args = (error.errno, error.strerror, str(error.filename))
    data = {
        "text": text,
        "args": list(args) if all(map(_is_json, args)) else [text],
        "attributes": {name: value for name, value in vars(error).items() if _is_json(value)},
    }
    # JSON has no tuples, so these are Python literals. An older worker ignores the field, and loses only them.
    literals = {
        name: repr(_redact_strings(value, secrets))
        for name, value in {**vars(error), "args": list(args)}.items()
        if not _is_json(value) and _is_json(value, sequences=(list, tuple))
    }
    classes = [[kind.__module__, kind.__qualname__] for kind in type(error).__mro__]
    return {"classes": classes, **_redact_strings(data, secrets), **({"literals": literals} if literals else {})}


def _redact_strings(value: Any, secrets: Iterable[str]) -> Any:
    """Return a copy without the secrets. Names and numbers stay, because the handler's code depends on them."""
    if isinstance(value, dict):
        return {name: _redact_strings(item, secrets) for name, item in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value)(_redact_strings(item, secrets) for item in value)
    return redact(value, secrets) if isinstance(value, str) else value


def rebuild(description: Mapping[str, Any]) -> Exception:
    """Return an exception of the first of its classes that is imported, and that works without its constructor."""
    literals = {name: ast.literal_eval(text) for name, text in description.get("literals", {}).items()}
    args = literals.pop("args", description["args"])
    for module, name in description["classes"]:
        with suppress(Exception):
            kind: Any = reduce(lambda owner, part: vars(owner)[part], name.split("."), sys.modules[module])
            if issubclass(kind, Exception):
                error: Exception = kind.__new__(kind, *args)
                error.args = tuple(args)
                vars(error).update(description["attributes"], **literals)
                str(error)
                return error
        args = [description["text"]]  # a base class would not know how to word them
    return Exception(*args)


def _is_json(value: Any, depth: int = 0, sequences: tuple[type, ...] = (list,)) -> bool:
    if type(value) is dict and depth < _DEPTH_MAX:
        return all(type(name) is str and _is_json(item, depth + 1, sequences) for name, item in value.items())
    if type(value) in sequences and depth < _DEPTH_MAX:
        return all(_is_json(item, depth + 1, sequences) for item in value)
    return value is None or type(value) in (str, int, bool) or (type(value) is float and math.isfinite(value))
