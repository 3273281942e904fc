"""Convert timestamps to and from the wire format: RFC 3339, always with a UTC offset."""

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
    """Format a datetime, and return a string or None unchanged.

    Raises ConfigError for a datetime without a time zone. `what` names the argument in the message.
    """
    if not isinstance(moment, datetime):
        return moment
    if moment.tzinfo is None:
        raise ConfigError(f"{what}: the datetime has no time zone; set one, for example with `.astimezone()`")
    return moment.isoformat()


def from_rfc3339(text: str) -> datetime:
    """Parse a timestamp from a response."""
    return datetime.fromisoformat(text.replace("Z", "+00:00"))  # Python 3.10 does not parse "Z"
