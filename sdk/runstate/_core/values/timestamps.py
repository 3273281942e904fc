"""Convert timestamps to and from the wire format: RFC 3339, always with a UTC offset."""

from __future__ import annotations

import re
from datetime import date, datetime
from typing import overload

from runstate.config.units import Duration, parse_duration
from runstate.errors import ConfigError

Moment = str | datetime

_DATE = re.compile(r"\s*[0-9]{4}-[0-9]{2}-[0-9]{2}")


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
    return parse_moment(moment, what).isoformat()


def parse_moment(moment: object, what: str) -> datetime:
    """Convert a user's datetime or timestamp to an aware datetime. Raises ConfigError, naming it as `what`."""
    if isinstance(moment, datetime):
        if moment.utcoffset() is None:
            raise ConfigError(f"{what}: the datetime has no time zone; set one, for example with `.astimezone()`")
        return moment
    cause = ""
    if isinstance(moment, str):
        try:
            parsed = datetime.fromisoformat(moment.strip().upper())
        except ValueError as error:
            cause = f" ({error})"
        else:
            if parsed.tzinfo is not None:
                return parsed
    raise ConfigError(
        f"{what}: must be a datetime or a timestamp with a time zone, such as '2030-01-31T09:00:00Z' or "
        f"'2030-01-31 09:00+01:00', not {moment!r:.80}{cause}"
    )


def parse_deadline(deadline: Duration | datetime, what: str) -> float | datetime:
    """Convert a point in time to an aware datetime, and a duration to seconds. Raises ConfigError."""
    if isinstance(deadline, date) or (isinstance(deadline, str) and _DATE.match(deadline)):
        return parse_moment(deadline, what)
    return parse_duration(deadline, what)


def from_rfc3339(text: str) -> datetime:
    """Parse a timestamp from a response."""
    return datetime.fromisoformat(text)
