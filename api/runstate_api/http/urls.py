"""Strictly decode the percent-encoded path and query string of a request.

Each segment is decoded separately, so an encoded slash is part of a name. Invalid UTF-8 and invalid percent-encoding
are rejected rather than repaired, because guessing could turn two spellings of one key into two keys.
"""

import re
from urllib.parse import unquote_to_bytes

from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError

_SHOWN_MAX = 100  # how many characters of client input an error message quotes
_BROKEN = re.compile(r"%(?![0-9A-Fa-f]{2})")


def split_target(target: str) -> tuple[str, str]:
    """Return the path and query string of a request target, without any scheme and authority."""
    if not target.startswith("/"):
        _, separator, rest = target.partition("://")
        if separator:
            _, slash, path = rest.partition("/")
            target = slash + path
    path, _, query = target.partition("?")
    return path, query


def segments(path: str) -> list[str]:
    """Return the decoded segments of a path. Raises VALIDATION_FAILED."""
    parts = path.split("/")[1:]
    if "%" in path or not path.isascii():
        return [_decode(part, "path") for part in parts]
    return parts


def parameters(query: str) -> dict[str, str]:
    """Decode a query string, in which `+` is a space. Raises VALIDATION_FAILED, also for a duplicate parameter."""
    found: dict[str, str] = {}
    for pair in query.split("&"):
        if not pair:
            continue
        name, _, value = pair.replace("+", " ").partition("=")
        name = _decode(name, "query")
        shown = name[:_SHOWN_MAX]
        if name in found:
            raise ApiError(VALIDATION_FAILED, f"{shown}: given twice in the query")
        found[name] = _decode(value, shown)
    return found


def _decode(text: str, field: str) -> str:
    if _BROKEN.search(text):
        raise ApiError(
            VALIDATION_FAILED, f"{field}: % must be followed by two hexadecimal digits; write a literal % as %25"
        )
    try:
        return unquote_to_bytes(text.encode("utf-8", "surrogateescape")).decode("utf-8")
    except UnicodeDecodeError:
        raise ApiError(VALIDATION_FAILED, f"{field}: is not valid UTF-8 after percent-decoding") from None
