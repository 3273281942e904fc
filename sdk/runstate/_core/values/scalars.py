"""The JSON forms of dates, times, durations, UUIDs, decimals, paths, URLs and bytes. Each form is a string."""

from __future__ import annotations

import base64
import re
import sys
from datetime import date, time, timedelta
from decimal import Decimal, InvalidOperation
from pathlib import PurePath
from typing import Any
from uuid import UUID

_TYPES = (date, time, timedelta, UUID, Decimal, PurePath, bytes, bytearray)
_DURATION = re.compile(r"(-?)P(?=.)(?:(\d+)Y)?(?:(\d+)D)?(?:T(?=.)(?:(\d+)H)?(?:(\d+)M)?(?:(\d+(?:\.\d+)?)S)?)?")
_UNIT_SECONDS = (365 * 86_400, 86_400, 3_600, 60, 1)  # pydantic writes 365 days as one year


def is_scalar(kind: type) -> bool:
    """Return whether this module converts instances of a class."""
    return issubclass(kind, _TYPES) or issubclass(kind, getattr(sys.modules.get("pydantic.networks"), "AnyUrl", ()))


def format_scalar(value: Any) -> str:
    """Return the JSON form of a scalar."""
    if isinstance(value, (date, time)):
        return re.sub(r"\+00:00$", "Z", value.isoformat())
    if isinstance(value, timedelta):
        return _format_duration(value)
    if isinstance(value, (bytes, bytearray)):
        return base64.b64encode(value).decode()
    return str(value)


def parse_scalar(kind: Any, data: Any) -> Any:
    """Return the instance of `kind` that has this JSON form. Raises ValueError or ArithmeticError if there is none."""
    if type(data) in (int, float):
        if issubclass(kind, Decimal):
            return kind(repr(data))
        if issubclass(kind, timedelta):
            return kind(seconds=data)
    if not isinstance(data, str):
        raise ValueError("it is not a string")
    if issubclass(kind, (date, time)):
        return kind.fromisoformat(data)
    if issubclass(kind, timedelta):
        return kind(microseconds=_parse_duration(data))
    if issubclass(kind, (bytes, bytearray)):
        return kind(base64.b64decode(data, validate=True))
    try:
        return kind(data)
    except InvalidOperation:
        raise ValueError("it is not a number") from None


def _format_duration(value: timedelta) -> str:
    size = abs(value)
    minutes, seconds = divmod(size.seconds, 60)
    fraction = f"{seconds}.{size.microseconds:06}".rstrip("0").rstrip(".")
    amounts = zip((str(minutes // 60), str(minutes % 60), fraction), "HMS", strict=True)
    clock = "".join(amount + unit for amount, unit in amounts if amount != "0")
    text = (f"{size.days}D" if size.days else "") + (f"T{clock}" if clock else "")
    return f"{'-' if value.days < 0 else ''}P{text or 'T0S'}"


def _parse_duration(text: str) -> int:
    """Return an ISO 8601 duration in microseconds."""
    found = _DURATION.fullmatch(text)
    if found is None:
        raise ValueError('it is not an ISO 8601 duration such as "PT1H30M"')
    sign, *amounts = found.groups()
    total = 0
    for amount, unit in zip(amounts, _UNIT_SECONDS, strict=True):
        whole, _, fraction = (amount or "0").partition(".")
        total += int(f"{whole}{fraction:0<6.6}") * unit
    return -total if sign else total
