"""Compute the next firing time of a cron expression in a time zone.

This runs outside the state machine, and the result is replicated through the log.

An expression has five fields (minute, hour, day of month, month, day of week), interpreted as by Debian's cron. Across
a daylight saving change, a fixed time of day fires once: right after a skipped hour, or in the first pass of a repeated
hour. Expressions that fire every minute or every hour follow elapsed time.

cronsim gets only validated input. Its results are checked too, because in a repeated hour it can return a past time.
Zone names must be in the tzdata package's list, so arbitrary names never reach the file system. Zone rules come from
the operating system if it has them, and from tzdata otherwise.
"""

import re
from datetime import UTC, datetime, timedelta
from functools import cache, lru_cache
from importlib.resources import files
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

FIELDS = 5
ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_RANGE_TO_SUNDAY = re.compile(r"\b(0*[1-7]|MON|TUE|WED|THU|FRI|SAT)-(?:0+|SUN)\b", re.ASCII | re.IGNORECASE)


class CronError(Exception):
    """A cron expression or time zone is invalid. `field` is the name of the request field."""

    def __init__(self, field: str, reason: str) -> None:
        super().__init__(f"{field}: {reason}")
        self.field = field


def normalize(cron: str) -> str:
    """Return the form of an expression to store, which the leader of any release can evaluate. Raises CronError.

    An alias becomes five fields, and a range of weekdays that ends on Sunday ends on 7. Any other text is unchanged,
    so that it still equals a stored expression.
    """
    fields = cron.split()
    if fields and fields[0].startswith("@"):
        alias = " ".join(fields).lower()
        if alias == "@reboot":
            raise CronError("cron", "@reboot is not a recurring time; do that work when your program starts")
        if alias not in ALIASES:
            raise CronError("cron", f"unknown alias; use {FIELDS} fields, or one of {', '.join(ALIASES)}")
        return ALIASES[alias]
    if len(fields) == FIELDS and _RANGE_TO_SUNDAY.search(fields[-1]):
        return " ".join([*fields[:-1], _RANGE_TO_SUNDAY.sub(r"\1-7", fields[-1])])
    return cron


def validate(cron: str, time_zone: str, now_ms: int) -> None:
    """Raise CronError if the expression is invalid or never fires after `now_ms`, or the time zone is unknown."""
    if next_ms(cron, time_zone, now_ms) is None:
        raise CronError("cron", "does not fire within the next fifty years")


@lru_cache(maxsize=1024)  # timers that share an expression fire together
def next_ms(cron: str, time_zone: str, after_ms: int) -> int | None:
    """Return the first firing time after `after_ms`, or None if there is none within fifty years.

    Times are Unix milliseconds. Raises CronError.
    """
    if len(cron.split()) != FIELDS:
        raise CronError("cron", f"must have {FIELDS} fields: minute, hour, day of month, month and day of week")
    zone = _zone(time_zone)
    after = _EPOCH + timedelta(milliseconds=after_ms)
    try:
        for time in CronSim(cron, after.astimezone(zone)):
            at_ms = (time - _EPOCH) // timedelta(milliseconds=1)
            if at_ms > after_ms:
                return at_ms
    except CronSimError as error:
        raise CronError("cron", f"invalid expression: {str(error).lower()}") from None
    except OverflowError:
        pass  # beyond the last year that datetime supports
    return None


def offset_ms(time_zone: str, at_ms: int) -> int:
    """Return the UTC offset of a time zone at a time. Raises CronError."""
    try:
        local = (_EPOCH + timedelta(milliseconds=at_ms)).astimezone(_zone(time_zone))
    except OverflowError:  # beyond the last year that datetime supports
        return 0
    return (local.utcoffset() or timedelta()) // timedelta(milliseconds=1)


@cache
def _names() -> frozenset[str]:
    return frozenset(files("tzdata").joinpath("zones").read_text(encoding="ascii").split())


def _zone(name: str) -> ZoneInfo:
    if name not in _names():
        raise CronError("timeZone", "must be a name of the IANA time zone database, such as Europe/Berlin")
    return ZoneInfo(name)
