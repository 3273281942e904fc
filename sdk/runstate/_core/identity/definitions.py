"""Identify a function across processes, independently of its body and of where the project is checked out."""

from __future__ import annotations

import dataclasses
import dis
import enum
import functools
import hashlib
import inspect
import numbers
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import date
from itertools import islice
from pathlib import Path, PurePath
from types import CodeType, FunctionType
from typing import Any
from uuid import UUID

from runstate._core.identity.stored_modules import STORED_MODULES

_MAIN = ("__main__", "__mp_main__")
_NAMESPACE_DEPTH = 3  # directories without __init__.py that an import may put before a module's name
_STATE_DEPTH = 3
_STATE_ITEMS = 32  # per container, so that wrapping a closure over a large data set stays cheap
SCALARS = (str, bytes, numbers.Number, enum.Enum, PurePath, UUID, date, type(None))


@dataclasses.dataclass(frozen=True)
class Definition:
    """A function as it was when it was wrapped.

    name: module and qualified name; for a bound method, also the class of its receiver.
    imports: the name under which the module was imported, then other names under which it could be.
    directory, code, state: its location, and summaries of its body and of its defaults and captured values. An edit
    or another checkout can change these, so none of them alone means different work.
    """

    name: str
    imports: tuple[str, ...]
    directory: str
    code: str
    state: str


def define(function: Callable[..., Any]) -> Definition:
    """Describe a function, looking through decorators, partials and bound methods."""
    inner, receivers, bound = unwrap(function)
    named = inner if hasattr(inner, "__qualname__") else type(inner)
    if named is not inner:
        receivers.append(inner)
    module, imports, directory = _locate(getattr(inner, "__globals__", None) or _globals(named), named)
    classes = [full_name(each if isinstance(each, type) else type(each)) for each in receivers]
    name = " of ".join([f"{module}.{named.__qualname__}", *classes])
    code, changed = "", frozenset[object]()
    if inspect.isfunction(inner):
        code, changed = _read_code(inner.__code__)
        bound += [*(inner.__defaults__ or ()), *(inner.__kwdefaults__ or {}).values()]
        bound += [each for name, each in closure(inner).items() if name not in changed and name != inner.__name__]
    state = ascii([_state(each, changed) for each in (*receivers, *bound)])
    return Definition(name, imports, directory, code, hashlib.sha256(state.encode()).hexdigest())


def closure(function: Any) -> dict[str, Any]:
    """Return the variables that a function captures, except those that are not assigned yet."""
    variables = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):
            variables[name] = cell.cell_contents
    return variables


def full_name(named: type | FunctionType) -> str:
    """Return the module and qualified name of a class or function, the same whether the module is run or imported."""
    return f"{_locate(_globals(named), named)[0]}.{named.__qualname__}"


def record_fields(value: Any) -> dict[str, Any] | None:
    """Return the fields of a dataclass, pydantic model or named tuple, or None for any other value."""
    kind: Any = type(value)
    if (names := _field_names(kind)) is None:
        return None
    extras = getattr(value, "__pydantic_extra__", None) if hasattr(kind, "__pydantic_extra__") else None
    return {name: getattr(value, name, None) for name in (*names, *(extras or ()))}


@functools.lru_cache(maxsize=1024)
def _field_names(kind: Any) -> tuple[str, ...] | None:
    if dataclasses.is_dataclass(kind):
        return tuple(field.name for field in dataclasses.fields(kind))
    if hasattr(kind, "model_fields"):
        return tuple(kind.model_fields)
    return kind._fields if issubclass(kind, tuple) and hasattr(kind, "_fields") else None


def unwrap(function: Any) -> tuple[Any, list[Any], list[Any]]:
    """Return the innermost callable, the objects it is bound to, and the arguments that partials supply."""
    receivers, bound = [], []
    while True:
        function = inspect.unwrap(function, stop=lambda f: inspect.ismethod(f) or isinstance(f, functools.partial))
        if inspect.ismethod(function):
            receivers.append(function.__self__)
            function = function.__func__
        elif isinstance(function, functools.partial):
            bound += [*function.args, *sorted(function.keywords.items())]
            function = function.func
        else:
            return function, receivers, bound


def _globals(named: Any) -> Mapping[str, Any]:
    module = getattr(named, "__module__", None) or ""
    return getattr(sys.modules.get(module), "__dict__", {"__name__": module})


def _locate(namespace: Mapping[str, Any], named: Any) -> tuple[str, tuple[str, ...], str]:
    """Return the name of the module of `named` within its regular packages, its import names and its directory."""
    name, file = str(namespace.get("__name__")), namespace.get("__file__")
    if name.startswith("runstate.") and (stored := STORED_MODULES.get(named.__qualname__.partition(".")[0])):
        return stored, (stored,), ""
    if not isinstance(file, str) or file.startswith("<"):  # a notebook, `python -c`, or a built-in module
        return name, (name,), ""
    if name in _MAIN:
        name = getattr(namespace.get("__spec__"), "name", name)  # set by `python -m`
    names, directory = _file_names(file)
    return names[0], names if name in _MAIN or f".{names[0]}".endswith(f".{name}") else (name, *names), directory


@functools.lru_cache(maxsize=1024)
def _file_names(file: str) -> tuple[tuple[str, ...], str]:
    """Return the dotted names under which a file can be imported, shortest first, and its directory."""
    path = Path(os.path.abspath(file))
    module = path.parent if path.stem == "__init__" else path.with_suffix("")
    length = 1
    while length < len(module.parents) and os.path.isfile(module.parents[length - 1] / "__init__.py"):
        length += 1
    return tuple(".".join(module.parts[-length - more :]) for more in range(_NAMESPACE_DEPTH + 1)), str(path.parent)


@functools.lru_cache(maxsize=1024)
def _read_code(code: CodeType) -> tuple[str, frozenset[object]]:
    """Return a summary of a body, and what it changes: names of variables and attributes, and container types.

    What a function changes is a counter, log or cache rather than a setting, so it is left out of the captured state.
    """
    instructions = list(dis.get_instructions(code))
    changed: set[object] = {each.argval for each in instructions if each.opname in ("STORE_DEREF", "STORE_ATTR")}
    if any(each.opname == "STORE_SUBSCR" for each in instructions):
        changed |= {dict, list}
    if {"append", "extend", "pop"} & set(code.co_names):
        changed.add(list)
    if "add" in code.co_names:
        changed.add(set)
    constants = [each for each in code.co_consts if isinstance(each, (str, int, float))]
    return repr([code.co_names, code.co_varnames, code.co_freevars, constants]), frozenset(changed)


def _state(value: Any, changed: frozenset[object], depth: int = 0) -> object:
    """Summarize the plain data in a captured value. Connections, locks and the like count only by their class."""
    kind = type(value)  # not isinstance, which would evaluate a lazy proxy
    if issubclass(kind, SCALARS):
        return value
    if issubclass(kind, (type, FunctionType)):
        return full_name(value)
    if depth == _STATE_DEPTH or changed.intersection(kind.__mro__) or kind.__module__.startswith("runstate."):
        return kind.__name__
    if issubclass(kind, (list, tuple)):
        return [len(value), *(_state(item, changed, depth + 1) for item in islice(value, _STATE_ITEMS))]
    if issubclass(kind, (set, frozenset)) and len(value) <= _STATE_ITEMS:
        return sorted(repr(_state(item, changed, depth + 1)) for item in list(value))
    fields = value if issubclass(kind, dict) else attributes(value, depth)
    items = [item for item in list(islice(fields.items(), _STATE_ITEMS)) if item[0] not in changed]
    return [kind.__name__, *sorted(repr([_state(part, changed, depth + 1) for part in item]) for item in items)]


def attributes(value: Any, depth: int = 0) -> Mapping[str, Any]:
    """Return the attributes of a directly captured object, or of a dataclass or model at any depth."""
    kind = type(value)
    if dataclasses.is_dataclass(kind) or hasattr(kind, "model_fields"):
        return record_fields(value) or {}
    if depth or kind.__module__.partition(".")[0] in sys.stdlib_module_names - {"types", "argparse"}:
        return {}
    try:
        return dict(vars(value))
    except Exception:  # it has __slots__, or is a proxy that cannot be read here
        slots = [name for name, member in vars(kind).items() if inspect.ismemberdescriptor(member)]
        return {name: getattr(value, name, None) for name in slots}
