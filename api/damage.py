"""Decode a JSON body, or say what is wrong with it at a bounded cost.

Naming the field of a syntax error takes a second, slow parse on the Raft loop, so only small bodies get one. For larger
bodies the message gives the byte offset that the decoder reported.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import msgspec

from api.limits import DIAGNOSED_BYTES, NESTING
from api.phrases import sentence
from statemachine.errors import VALIDATION_FAILED, Refused

T = TypeVar("T")

_SURROGATE = re.compile("[\ud800-\udfff]")
_BYTE = re.compile(r".*\(byte (\d+)\)")


class _NotANumber(str):
    """NaN, Infinity or -Infinity, which other libraries write and JSON does not have."""


def decode_body(decode: Callable[[bytes], T], body: bytes, bounds: Mapping[str, str]) -> T:
    """Decode a body; an empty one counts as `{}`. bounds: from `phrases.bounds`. Raises VALIDATION_FAILED."""
    try:
        return decode(body or b"{}")
    except msgspec.ValidationError as error:
        raise Refused(VALIDATION_FAILED, sentence(str(error), bounds)) from None
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        raise Refused(VALIDATION_FAILED, explain(body, error)) from None


def explain(body: bytes, error: Exception) -> str:
    """One sentence. error: with which the decoder refused the body."""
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
    except (ValueError, RecursionError):
        return ""
    for name, inner in value.items() if isinstance(value, dict) else ():
        if found := _damage([inner, name]):
            return f"{_SURROGATE.sub('?', name)[:100]}: {found}"
    return ""


def _by_offset(body: bytes, reason: str) -> str:
    at = _BYTE.fullmatch(reason)
    if at is None:
        return "body: is not valid JSON: it ends too early"
    for constant in ("NaN", "Infinity"):
        if body.startswith(constant.encode(), int(at[1])):
            return f"body: has {constant} at byte {at[1]}, which is not valid JSON"
    return f"body: is not valid JSON: {reason.removeprefix('JSON is malformed: ')}"


def _damage(stack: list[Any]) -> str:
    while stack:
        value = stack.pop()
        if isinstance(value, list):
            stack += value
        elif isinstance(value, dict):
            stack += (*value, *value.values())
        elif isinstance(value, _NotANumber):
            return f"has {value}, which is no JSON"
        elif isinstance(value, str) and _SURROGATE.search(value):
            return "has half of a surrogate pair, which is no character"
    return ""
