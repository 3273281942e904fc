"""Normalize payloads, which are arbitrary JSON values stored as text.

The text is compacted and unescaped once, here, so that every node stores and measures the same bytes. It is never
parsed into Python values, so numbers and strings are preserved exactly.
"""

import re

import msgspec

from runstate_api.core.limits import NESTING
from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import PAYLOAD_BYTES_MAX

_STRING = re.compile(rb'"(?:[^"\\]|\\.)*+"')
_SAVED_BYTES_MAX = 5  # the most that removing one escape sequence can save

_encode_lines = msgspec.json.Encoder().encode_lines


def compact_payload(field: str, text: bytes, bytes_max: int = PAYLOAD_BYTES_MAX) -> bytes:
    """Return the compact, unescaped text of a well-formed JSON value.

    Raises VALIDATION_FAILED, naming `field`, if the result exceeds `bytes_max` or is nested more than NESTING deep.
    """
    try:
        compact = msgspec.json.format(text, indent=-1)
    except RecursionError:
        raise ApiError(VALIDATION_FAILED, f"{field}: is nested more than {NESTING} deep") from None
    size = len(compact)
    if (b"\\u" in compact or b"\\/" in compact) and size - compact.count(b"\\") * _SAVED_BYTES_MAX <= bytes_max:
        compact = _unescape(compact)
        size = len(compact)
    if size > bytes_max:
        raise ApiError(VALIDATION_FAILED, f"{field}: exceeds {bytes_max} bytes as compact UTF-8")
    if deeper_than(compact, NESTING):
        raise ApiError(VALIDATION_FAILED, f"{field}: is nested more than {NESTING} deep")
    return compact


def deeper_than(text: bytes, levels: int) -> bool:
    """Return whether the arrays and objects of a well-formed JSON text are nested more than `levels` deep."""
    if text.count(b"[") + text.count(b"{") <= levels:
        return False
    depth = 0
    for byte in _STRING.sub(b"", text):
        if byte in b"[{":
            depth += 1
            if depth > levels:
                return True
        elif byte in b"]}":
            depth -= 1
    return False


def _unescape(compact: bytes) -> bytes:
    """Rewrite all strings with minimal escapes, without running Python code for each escape.

    The text is split at the quotes that delimit strings, and msgspec decodes and encodes every part as a string. The
    parts between strings, numbers included, contain nothing to escape and come back unchanged.
    """
    masked = compact.replace(b"\\\\", b"\\u005c").replace(b'\\"', b"\\u0022")
    parts = msgspec.json.decode(b'["' + masked.replace(b'"', b'","') + b'"]')
    return _encode_lines(parts).replace(b'"\n"', b'"')[1:-2]
