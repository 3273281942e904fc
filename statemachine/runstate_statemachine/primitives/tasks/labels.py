"""Task labels: a short, readable line that stands for a task's input.

A derived label is the JSON input on one line, with escapes resolved and without the quotes of a top-level string. A
long input is shortened to its start, a checksum and its end, so that inputs which differ anywhere get different labels.

The JSON is treated as text. Decoding it could fail on huge numbers or deep nesting, and would cost time in proportion
to its size. Character classes are listed explicitly, because Unicode tables differ between Python releases.
"""

import re
from typing import Annotated, TypeAlias
from zlib import crc32

from msgspec import UNSET, Meta, UnsetType

Label: TypeAlias = Annotated[str, Meta(max_length=200)]

LENGTH_MAX = 120  # characters of a derived label
HEAD_LENGTH = 40
TAIL_LENGTH = 70  # longer, because URLs and paths mostly differ near the end
ESCAPE_LENGTH_MAX = 12  # a surrogate pair
WINDOW_BYTES = (TAIL_LENGTH + ESCAPE_LENGTH_MAX + 1) * ESCAPE_LENGTH_MAX  # read from each end of a long input

_ESCAPE = re.compile(r"\\(?:u([dD][89abAB][0-9a-fA-F]{2})\\u([dD][c-fC-F][0-9a-fA-F]{2})|u([0-9a-fA-F]{4})|(.))")
# Control characters, line separators, the marks that reorder text, and surrogates, together with adjacent spaces.
_UNPRINTABLE = r"\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff\ufeff"
_BLANKS = re.compile(f"[ {_UNPRINTABLE}]{{2,}}|[{_UNPRINTABLE}]")


def choose(given: str | None, payload: bytes) -> str | UnsetType:
    """Return the label to store: the client's, or one derived from the JSON input. A null input has none."""
    return (given and _one_line(given).strip(" ")) or _derive(payload) or UNSET


def _derive(payload: bytes) -> str:
    if payload == b"null":
        return ""
    body = payload[1:-1] if payload.startswith(b'"') else payload
    if len(body) <= 2 * WINDOW_BYTES:
        head = tail = _render(body).strip(" ")
        if len(head) <= LENGTH_MAX:
            return head
    else:  # a window can end inside an escape, so its inner edge is dropped
        head = _render(body[:WINDOW_BYTES])[:-ESCAPE_LENGTH_MAX].lstrip(" ")
        tail = _render(body[-WINDOW_BYTES:])[ESCAPE_LENGTH_MAX:].rstrip(" ")
    return f"{head[:HEAD_LENGTH]}…[{crc32(payload) & 0xFFFFFF:06x}]…{tail[-TAIL_LENGTH:]}"


def _render(json: bytes) -> str:
    text = json.decode(errors="ignore")
    return _one_line(_ESCAPE.sub(_unescape, text) if "\\" in text else text)


def _unescape(escape: re.Match[str]) -> str:
    high, low, single, short = escape.groups()
    if high:
        return bytes.fromhex(high + low).decode("utf-16-be")
    if single:
        return chr(int(single, 16))
    return " " if short in "bfnrt" else short


def _one_line(text: str) -> str:
    return _BLANKS.sub(" ", text)
