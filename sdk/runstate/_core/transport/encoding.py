"""Build the paths and bodies of requests.

Some reverse proxies decode a path, merge its slashes and resolve its dot segments. A name such as `a/../b` would then
address another record. A write with such a path therefore travels in the body of a batch, which, unlike a second layer
of escaping, needs no negotiation with the server. Reads and long polls cannot, but their paths hold only IDs.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote, unquote

from runstate._core.values.surrogates import encode_utf8
from runstate.errors import ValidationError

_ENCODER = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), allow_nan=False)

_ESCAPE = re.compile(r"%(?!3A)")  # a colon is common in keys, and means the same after decoding
_MOVABLE = re.compile(r"%2F|//|/\.\.?(?:/|$)")


def quote_segment(text: str) -> str:
    """Percent-encode a name or key as one path segment. Raises ValidationError if it is not valid Unicode."""
    try:
        return quote(encode_utf8(text), safe="")
    except UnicodeEncodeError:
        raise ValidationError(f"{text!r:.80} is not valid Unicode: it contains a lone surrogate") from None


def drop_none(**fields: Any) -> dict[str, Any]:
    """Return the fields whose value is not None."""
    return {name: value for name, value in fields.items() if value is not None}


def encode_json(body: Mapping[str, Any]) -> bytes:
    """Serialize a request body. Raises ValidationError if it is not JSON-serializable."""
    try:
        return encode_utf8(_ENCODER.encode(body))
    except UnicodeEncodeError:
        raise ValidationError("failed to encode the request as JSON: a string contains a lone surrogate") from None
    except (TypeError, ValueError, RecursionError) as error:
        raise ValidationError(f"failed to encode the request as JSON: {error}") from None


def may_be_rewritten(target: str) -> bool:
    """Return whether a proxy could change the meaning of the path in a percent-encoded target."""
    path = target.partition("?")[0]
    return bool(_ESCAPE.search(path) or _MOVABLE.search(path))


def require_ids(path: str) -> None:
    """Raise ValidationError if a proxy could turn a path of IDs into that of another record."""
    if _MOVABLE.search(path):
        raise ValidationError(
            f"invalid ID in {unquote(path)!r:.200}: an ID has only letters, digits, '_' and '-'; pass the ID that the "
            "cluster returned"
        )
