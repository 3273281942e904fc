"""Derive the types that requests are decoded into from the declared request types.

They differ from the declared types in two ways:

- `null` means absent for an optional field. The field accepts `None`, and is omitted when the arguments are encoded.
- A payload is any JSON value, including `null`. An omitted top-level payload stands for `null`. A required payload in a
  nested object cannot be omitted, because the object exists only to carry it.
"""

import types
from collections.abc import Collection, Iterator
from functools import reduce
from operator import or_
from typing import Annotated, Any, Union, get_args, get_origin

import msgspec
from msgspec import UNSET, Raw, UnsetType
from msgspec.structs import FieldInfo

from runstate_statemachine.schema.types import PAYLOAD_FIELDS, WAIT_MS_MAX

Path = tuple[str, ...]
WAITS = {"wait_ms": WAIT_MS_MAX, "wait_seconds": WAIT_MS_MAX // 1000}  # a longer wait is clamped, not rejected

_lenient: dict[type[Any], type[Any]] = {}


def partial_struct(
    request: type[Any], names: Collection[str], title: str, *, lenient: bool = True
) -> type[msgspec.Struct]:
    """Return a mutable struct with some of a request's fields. It rejects unknown fields.

    Args:
        request: The declared request type.
        names: The JSON names of the fields to keep.
        title: The struct's name in schemas.
        lenient: Whether optional fields accept null.
    """
    chosen = [field for field in msgspec.structs.fields(request) if field.encode_name in names]
    return _struct(title, chosen, lenient, within=False)


def payload_paths(struct: type[Any]) -> list[Path]:
    """Return the attribute path of each payload in a struct from `partial_struct`. It can lead through lists."""
    return list(_payloads(struct, ()))


def base_types(declared: Any) -> set[Any]:
    """Return the plain types that a field's type accepts, without constraints and null."""
    origin = get_origin(declared)
    if origin is Annotated:
        return base_types(get_args(declared)[0])
    if origin in (Union, types.UnionType):
        return {base for one in get_args(declared) for base in base_types(one)} - {type(None), UnsetType}
    return {origin or declared}


def _struct(title: str, fields: list[FieldInfo], lenient: bool, within: bool) -> type[msgspec.Struct]:
    """Define a struct with these fields. `within` is True for an object nested in the body."""
    definitions: list[Any] = []
    for field in fields:
        if field.type is Raw or Raw in base_types(field.type):
            assert field.encode_name in PAYLOAD_FIELDS, field
            required = within and field.required
            definitions.append((field.name, Raw) if required else (field.name, Raw | UnsetType, UNSET))
        elif field.required:
            definitions.append((field.name, _allow_null(field.type) if lenient else field.type))
        elif lenient:
            definitions.append((field.name, _allow_null(field.type) | None, None))
        else:
            definitions.append((field.name, field.type, _default(field)))
    return msgspec.defstruct(
        title,
        definitions,
        rename={field.name: field.encode_name for field in fields},
        forbid_unknown_fields=True,
        omit_defaults=True,
        kw_only=True,
    )


def _default(field: FieldInfo) -> Any:
    if field.default_factory is not msgspec.NODEFAULT:
        return msgspec.field(default_factory=field.default_factory)
    return field.default


def _allow_null(declared: Any) -> Any:
    """Return the type with null allowed for the optional fields of every struct in it."""
    origin, args = get_origin(declared), get_args(declared)
    if origin is Annotated:
        inner, *metas = args
        loose = _allow_null(inner)
        return declared if loose is inner else Annotated[(loose, *metas)]
    if origin in (Union, types.UnionType):
        return reduce(or_, [_allow_null(one) for one in args if one is not UnsetType])
    if origin is not None:
        return origin[tuple(_allow_null(one) for one in args)]
    if isinstance(declared, type) and issubclass(declared, msgspec.Struct):
        if declared not in _lenient:
            _lenient[declared] = _struct(
                declared.__name__, list(msgspec.structs.fields(declared)), lenient=True, within=True
            )
        return _lenient[declared]
    return declared


def _payloads(struct: type[Any], prefix: Path) -> Iterator[Path]:
    for field in msgspec.structs.fields(struct):
        yield from _payloads_in(field.type, (*prefix, field.name))


def _payloads_in(declared: Any, path: Path) -> Iterator[Path]:
    if declared is Raw:
        yield path
    elif isinstance(declared, type) and issubclass(declared, msgspec.Struct):
        yield from _payloads(declared, path)
    else:
        for inner in get_args(declared):
            yield from _payloads_in(inner, path)
