"""Match a model's name to the entries of `models=` and `prices=`."""

from __future__ import annotations

import re
from collections.abc import Mapping

_DATE = re.compile(r"(-20[0-9]{2}-[01][0-9]-[0-3][0-9]|[-@]20[0-9]{2}[01][0-9][0-3][0-9])\Z")


def undated(model: str) -> str:
    """Return a model's name without the date of its snapshot."""
    return _DATE.sub("", model)


def find_entry[T](entries: Mapping[str, T], *models: str) -> T | None:
    """Return the first exact entry for these names, or else the first for a name without its snapshot date."""
    for model in models:
        if model in entries:
            return entries[model]
    if entries:
        for model in models:
            if (name := undated(model)) in entries:
                return entries[name]
    return None
