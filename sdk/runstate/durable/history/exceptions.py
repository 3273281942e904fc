"""Record an exception as JSON, and rebuild it. A history never makes a worker import a module.

A job can move between the SDKs, so this also reads the errors that the TypeScript SDK has recorded.
"""

from __future__ import annotations

import ast
import json
import math
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import reduce
from typing import Any

from runstate import errors
from runstate._core.waits.deadlocks import DeadlockTimeoutError
from runstate._core.work.verdicts import RetryLater

REDACTED = "[redacted]"

_DEPTH_MAX = 4
# A step can raise these. Their modules are internal, so a history may name another one.
_INTERNAL_CLASSES = {kind.__name__: kind for kind in (DeadlockTimeoutError, RetryLater)}
_ATTRIBUTES = {  # of the SDK's errors, by their names in TypeScript
    "code": "code",
    "status": "status",
    "requestId": "request_id",
    "retryAfter": "retry_after",
    "details": "details",
    "outcomeUnknown": "outcome_unknown",
    "attempts": "attempts",
    "jobId": "job_id",
    "reason": "reason",
    "input": "input",
    "label": "label",
    "traceback": "traceback",
}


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
    # JSON has no tuples, so these are Python literals.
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


def rebuild(description: Mapping[str, Any] | str) -> Exception:
    """Return an exception of the first of its classes that is imported, and that works without its constructor."""
    if isinstance(description, str):  # the JSON text of a value, because JavaScript can throw any
        value = json.loads(description)
        return Exception(value if isinstance(value, str) else description)
    if "text" not in description:
        return _from_typescript(description)
    literals = {name: ast.literal_eval(text) for name, text in description.get("literals", {}).items()}
    args = literals.pop("args", description["args"])
    for module, name in description["classes"]:
        with suppress(Exception):
            kind = find_class(module, name)
            if issubclass(kind, Exception):
                error: Exception = kind.__new__(kind, *args)
                error.args = tuple(args)
                vars(error).update(description["attributes"], **literals)
                str(error)
                return error
        args = [description["text"]]  # a base class would not know how to word them
    return Exception(*args)


def find_class(module: str, name: str) -> Any:
    if module.startswith("runstate.") and name in _INTERNAL_CLASSES:
        return _INTERNAL_CLASSES[name]
    return reduce(lambda owner, part: vars(owner)[part], name.split("."), sys.modules[module])


def _from_typescript(description: Mapping[str, Any]) -> Exception:
    """Return the nearest of the SDK's classes with its attributes, or else a plain exception with the message."""
    message = description["message"] or description["name"]
    names = [name.removeprefix("runstate.") for name in description["classes"] if name.startswith("runstate.")]
    name = next((each for each in names if each in errors.__all__), None)
    if name is None:
        return Exception(message)
    error: Exception
    if description["name"] == "TaskFailedError":  # which `classes` has only under a name that a minifier can change
        error = errors.TaskFailedError(message)
    elif name == "OnceFailedError":
        error = errors.OnceFailedError(message, 0)
    else:
        error = getattr(errors, name)(message)
    properties = description["properties"]
    vars(error).update({ours: json.loads(properties[its]) for its, ours in _ATTRIBUTES.items() if its in properties})
    return error


def _is_json(value: Any, depth: int = 0, sequences: tuple[type, ...] = (list,)) -> bool:
    if type(value) is dict and depth < _DEPTH_MAX:
        return all(type(name) is str and _is_json(item, depth + 1, sequences) for name, item in value.items())
    if type(value) in sequences and depth < _DEPTH_MAX:
        return all(_is_json(item, depth + 1, sequences) for item in value)
    return value is None or type(value) in (str, int, bool) or (type(value) is float and math.isfinite(value))
