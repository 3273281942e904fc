"""Error messages for invalid requests and malformed JSON.

A validation message names the field and its constraint. The wording is generated from the declared types, once per
request type, so it cannot disagree with the check.

Naming the field of a syntax error takes a second, slow parse on the Raft loop, so only small bodies get one. For larger
bodies the message gives the byte offset that the decoder reported.
"""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from typing import Any, TypeVar

import msgspec
from msgspec import inspect

from runstate_api.core.limits import DIAGNOSED_BYTES, NESTING
from runstate_statemachine.primitives.tasks.options import Traceparent, Tracestate
from runstate_statemachine.runs.handlers import TagName, TagValue
from runstate_statemachine.schema import types
from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError

# The path consists of declared names, so it is short. The reason may quote a megabyte of the caller's text.
_AT = re.compile(r" - at (?P<key>`key` in )?`\$\.?(?P<path>[^`]*)`\Z")
_AT_MAX = 200
_UNKNOWN = re.compile(r"Object contains unknown field `(.*)`", re.DOTALL)
_MISSING = re.compile(r"Object missing required field `(.*)`", re.DOTALL)
_SHOWN_MAX = 100  # how many characters of client input an error message quotes


def _pattern(alias: Any) -> str:
    (meta,) = [meta for meta in alias.__metadata__ if meta.pattern is not None]
    return str(meta.pattern)


_PATTERNS = {
    _pattern(types.Key): 'without U+0000 and other than "." and ".."',
    _pattern(types.Id): "of A-Z, a-z, 0-9, _ and -",
    _pattern(types.NodeId): "of A-Z, a-z, 0-9, _ and -, starting with a letter or digit",
    _pattern(types.EventType): "of A-Z, a-z, 0-9, _, : and -, starting with a letter; dots are for the cluster's types",
    _pattern(types.Minor): "of 0-9",
    _pattern(types.Exact): 'that is a decimal with at most 12 places, such as "0.0004"',
    _pattern(types.SignedExact): 'that is a decimal with at most 12 places, such as "0.0004" or "-0.0004"',
    _pattern(types.Currency): "of A-Z and a-z",
    _pattern(
        Traceparent
    ): "in the W3C form VERSION-TRACE_ID-SPAN_ID-FLAGS, in lower-case hex and without an ID of zeros",
    _pattern(Tracestate): "of printable ASCII",
    _pattern(TagName): "of A-Z, a-z, 0-9, _, . and -",
    _pattern(TagValue): "without U+0000",
}


@cache
def bounds(request: type[Any]) -> Mapping[str, str]:
    """Map each field's JSON name to a description of its constraint.

    Nested fields are named `outer.inner` and `list[].inner`. A map's names are `map[key]`, and its values `map[...]`.
    """
    info = inspect.type_info(request)
    assert isinstance(info, inspect.StructType)
    return dict(_fields(info, ""))


def format_validation_error(message: str, bounds: Mapping[str, str], whole: str = "body") -> str:
    """Reword a msgspec.ValidationError for the client. `whole` is named if the error concerns no single field."""
    at = _AT.search(message, max(len(message) - _AT_MAX, 0))
    reason, path = (message, "") if at is None else (message[: at.start()], at["path"])
    for pattern, text in ((_UNKNOWN, "unknown field"), (_MISSING, "required")):
        if (named := pattern.fullmatch(reason)) is not None:
            name = f"{path}.{named[1]}" if path else named[1]
            return f"{name[:_SHOWN_MAX]}: {text}"
    reason = reason[:_SHOWN_MAX]
    if not path:
        return f"{whole}: must be a JSON object" if reason.startswith("Expected `object`") else f"{whole}: {reason}"
    field = re.sub(r"\[\d+\]", "[]", path)
    if at is not None and at["key"] and (must := bounds.get(field + "[key]")):
        return f"{path}: each name must be {must}"
    must = bounds.get(field)
    if must and path.endswith("[...]"):
        return f"{path.removesuffix('[...]')}: each value must be {must}"
    return f"{path}: must be {must}" if must else f"{path}: {reason}"


def _fields(info: inspect.StructType, prefix: str) -> Iterator[tuple[str, str]]:
    for field in info.fields:
        yield from _walk(field.type, prefix + field.encode_name)


def _walk(type_: inspect.Type, name: str) -> Iterator[tuple[str, str]]:
    if isinstance(type_, inspect.Metadata):
        type_ = type_.type
    yield name, _describe_type(type_)
    for inner in type_.types if isinstance(type_, inspect.UnionType) else (type_,):
        match inner:
            case inspect.StructType():
                yield from _fields(inner, name + ".")
            case inspect.ListType() | inspect.VarTupleType() | inspect.SetType():
                yield from _walk(inner.item_type, name + "[]")
            case inspect.DictType():
                yield from _walk(inner.key_type, name + "[key]")
                yield from _walk(inner.value_type, name + "[...]")
            case _:
                pass


def _describe_type(type_: inspect.Type) -> str:
    match type_:
        case inspect.Metadata(type=described):
            return _describe_type(described)
        case inspect.UnionType(types=inner):
            kept = [one for one in inner if not isinstance(one, inspect.NoneType)]
            return " or ".join(_describe_type(one) for one in kept)
        case inspect.BoolType():
            return "true or false"
        case inspect.IntType():
            return "an integer" + _range(type_.ge, type_.le, "")
        case inspect.StrType():
            words = "a string" + _range(type_.min_length, type_.max_length, " characters")
            return words if type_.pattern is None else f"{words} {_PATTERNS.get(type_.pattern, 'of the right form')}"
        case inspect.DateTimeType():
            return "an RFC 3339 time with an offset or Z, such as 2026-01-31T12:00:00Z"
        case inspect.EnumType(cls=cls):
            return "one of " + ", ".join(str(member.value) for member in cls)
        case inspect.LiteralType(values=(only,)):
            return f'"{only}"'
        case inspect.LiteralType(values=values):
            return "one of " + ", ".join(sorted(str(value) for value in values))
        case inspect.ListType() | inspect.VarTupleType():
            words = "a list" + _range(type_.min_length, type_.max_length, " items")
            return f"{words}, each {_describe_type(type_.item_type)}"
        case inspect.DictType():
            return "a JSON object" + _range(type_.min_length, type_.max_length, " entries")
        case inspect.StructType():
            return "a JSON object"
        case inspect.RawType() | inspect.AnyType():
            return "any JSON value"
        case _:
            return type(type_).__name__.removesuffix("Type").lower()


def _range(low: int | None, high: int | None, unit: str) -> str:
    if low is not None and high is not None:
        return f" {'of' if unit else 'from'} {low} to {high}{unit}"
    if high is not None:
        return f" of at most {high}{unit}"
    if low is None:
        return ""
    return " that is not empty" if unit and low == 1 else f" of at least {low}{unit}"


T = TypeVar("T")

_SURROGATE = re.compile("[\ud800-\udfff]")
_BYTE = re.compile(r".*\(byte (\d+)\)")


class _NotANumber(str):
    """NaN, Infinity or -Infinity, which some libraries write although JSON does not allow them."""


def decode_body(decode: Callable[[bytes], T], body: bytes, bounds: Mapping[str, str]) -> T:
    """Decode a body; an empty one counts as `{}`. `bounds` comes from `bounds()`. Raises VALIDATION_FAILED."""
    try:
        return decode(body or b"{}")
    except msgspec.ValidationError as error:
        raise ApiError(VALIDATION_FAILED, format_validation_error(str(error), bounds)) from None
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        raise ApiError(VALIDATION_FAILED, explain(body, error)) from None


def explain(body: bytes, error: Exception) -> str:
    """Describe what is wrong with a body that the decoder rejected with `error`."""
    if isinstance(error, RecursionError):
        return f"body: is nested more than {NESTING} deep"
    if body.startswith(b"\xef\xbb\xbf"):
        return "body: begins with a byte order mark; send plain UTF-8"
    try:
        text = body.decode("utf-8")
    except UnicodeDecodeError as broken:
        return f"body: is not UTF-8 at byte {broken.start}"
    by_field = _by_field(text) if len(body) <= DIAGNOSED_BYTES else ""
    return by_field or _by_offset(body, str(error))


def _by_field(text: str) -> str:
    try:
        value = json.loads(text, parse_constant=_NotANumber, parse_int=len, parse_float=len)
    except ValueError, RecursionError:
        return ""
    for name, inner in value.items() if isinstance(value, dict) else ():
        if found := _find_invalid_value([inner, name]):
            return f"{_SURROGATE.sub('?', name)[:100]}: {found}"
    return ""


def _by_offset(body: bytes, reason: str) -> str:
    at = _BYTE.fullmatch(reason)
    if at is None:
        return "body: is not valid JSON: unexpected end of input"
    for constant in ("NaN", "Infinity"):
        if body.startswith(constant.encode(), int(at[1])):
            return f"body: has {constant} at byte {at[1]}, which is not valid JSON"
    return f"body: is not valid JSON: {reason.removeprefix('JSON is malformed: ')}"


def _find_invalid_value(stack: list[Any]) -> str:
    while stack:
        value = stack.pop()
        if isinstance(value, list):
            stack += value
        elif isinstance(value, dict):
            stack += (*value, *value.values())
        elif isinstance(value, _NotANumber):
            return f"has {value}, which is not valid JSON"
        elif isinstance(value, str) and _SURROGATE.search(value):
            return "has an unpaired surrogate, which is not valid Unicode"
    return ""
