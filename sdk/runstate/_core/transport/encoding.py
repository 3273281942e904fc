"""Build the paths and bodies of requests."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

from runstate._core.values.surrogates import encode_utf8
from runstate.errors import ValidationError

_ENCODER = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), allow_nan=False)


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
