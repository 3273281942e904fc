"""Keep names in request paths intact behind a reverse proxy.

Some proxies decode a path, merge its slashes and resolve its dot segments. A name such as `a/../b` would then address
another record. A write with such a path therefore travels in the body of a batch. Reads and long polls cannot, but
their paths hold only IDs.
"""

from __future__ import annotations

import re
from urllib.parse import unquote

from runstate.errors import ValidationError

_ESCAPE = re.compile(r"%(?!3A)")  # a colon is common in keys, and means the same after decoding
_MOVABLE = re.compile(r"%2F|//|/\.\.?(?:/|$)")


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
