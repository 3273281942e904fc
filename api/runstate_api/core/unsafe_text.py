"""Escape the characters with which a client's text could control a terminal or disguise other output."""

import json
import re

# Control characters, line separators, bidirectional formatting characters and surrogates.
_BEYOND_JSON = "\x7f-\x9f\u061c\u2028\u2029\u200e\u200f\u202a-\u202e\u2066-\u2069\ud800-\udfff"
UNSAFE_CHARACTERS = re.compile(f"[\x00-\x1f{_BEYOND_JSON}]")
_IN_JSON = re.compile(f"[{_BEYOND_JSON}]")
_IN_LABEL = re.compile(f"[\x00-\x09\x0b-\x1f{_BEYOND_JSON}\N{REPLACEMENT CHARACTER}]")  # the format escapes newlines

# The other characters that Unicode does not render, such as zero-width and tag characters.
_IGNORABLE = (
    "\xad\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u200b-\u200d\u2060-\u2065\u206a-\u206f\u3164\ufe00-\ufe0e\ufeff"
    "\uffa0\ufff0-\ufffb\U00013430-\U0001343f\U0001bca0-\U0001bca3\U0001d173-\U0001d17a\U000e0000-\U000e0fff"
)
# Emoji and some scripts need a joiner or a variation selector after a character. The console has the same exception.
_INVISIBLE = re.compile(f"(?!(?<=[^\x00-\x7f{_BEYOND_JSON}{_IGNORABLE}])[\u200c\u200d\ufe0f])[{_IGNORABLE}\ufe0f]")


def escape_invisible(text: str) -> str:
    """Write each character that a reader would not see as its JSON escape."""
    return text if text.isascii() else _INVISIBLE.sub(lambda found: json.dumps(found[0]).strip('"'), text)


def escape_json(text: str) -> str:
    """Escape the unsafe and invisible characters that JSON allows in strings. The text decodes to the same value."""
    return _IN_JSON.sub(lambda found: f"\\u{ord(found[0]):04x}", escape_invisible(text))


def escape_label(name: str) -> str:
    """Replace each unsafe character of a metric label with U+FFFD and its code in hex.

    Different names stay different, because Prometheus rejects duplicate series.
    """
    return _IN_LABEL.sub(lambda found: f"\N{REPLACEMENT CHARACTER}{ord(found[0]):04x}", name)
