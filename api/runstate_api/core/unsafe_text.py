"""Escape the characters with which a client's text could control a terminal or disguise other output."""

import re

# Control characters, line separators, bidirectional formatting characters and surrogates.
_BEYOND_JSON = "\x7f-\x9f\u061c\u2028\u2029\u200e\u200f\u202a-\u202e\u2066-\u2069\ud800-\udfff"
UNSAFE_CHARACTERS = re.compile(f"[\x00-\x1f{_BEYOND_JSON}]")
_IN_JSON = re.compile(f"[{_BEYOND_JSON}]")
_IN_LABEL = re.compile(f"[\x00-\x09\x0b-\x1f{_BEYOND_JSON}\N{REPLACEMENT CHARACTER}]")  # the format escapes newlines


def escape_json(text: str) -> str:
    """Escape the unsafe characters that JSON allows in strings. The text decodes to the same value."""
    return _IN_JSON.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def escape_label(name: str) -> str:
    """Replace each unsafe character of a metric label with U+FFFD and its code in hex.

    Different names stay different, because Prometheus rejects duplicate series.
    """
    return _IN_LABEL.sub(lambda found: f"\N{REPLACEMENT CHARACTER}{ord(found[0]):04x}", name)
