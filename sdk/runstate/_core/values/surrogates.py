"""Join the halves of surrogate pairs, as a JSON parser and JavaScript do.

A provider can split a pair between two events. Its client concatenates them, which in Python leaves two code points.
"""

from __future__ import annotations


def join_surrogates(text: str) -> str:
    """Replace each surrogate pair with its character, and keep lone surrogates."""
    return str.encode(text, "utf-16-le", "surrogatepass").decode("utf-16-le", "surrogatepass")


def encode_utf8(text: str, errors: str = "strict") -> bytes:
    """Encode a text that may have surrogate pairs. `errors` handles lone surrogates, as in `str.encode`."""
    try:
        return str.encode(text)
    except UnicodeEncodeError:
        return join_surrogates(text).encode(errors=errors)
