"""Points in time, as callers give them and as they are written on the wire: RFC 3339, always with an offset."""

from __future__ import annotations

from datetime import datetime
from typing import Union, overload

from runstate.errors import ConfigError

Moment = Union[str, datetime]  # noqa: UP007  evaluated on Python 3.10 by tools that read annotations


@overload
def to_rfc3339(moment: Moment, what: str) -> str: ...


@overload
def to_rfc3339(moment: Moment | None, what: str) -> str | None: ...


def to_rfc3339(moment: Moment | None, what: str) -> str | None:
    """For the wire. what: names it in the error. Raises ConfigError for a datetime without time zone."""
    if not isinstance(moment, datetime):
        return moment
    if moment.tzinfo is None:
        raise ConfigError(f"{what}: a datetime without time zone means nothing elsewhere; give it one")
    return moment.isoformat()


def from_rfc3339(text: str) -> datetime:
    """From the wire."""
    return datetime.fromisoformat(text.replace("Z", "+00:00"))  # Python 3.10 knows no Z
