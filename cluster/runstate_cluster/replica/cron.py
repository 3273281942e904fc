"""When a cron line comes next, by the clocks of a time zone. For nodes alone: the answer goes through the log.

A line has five fields (minute, hour, day of month, month, day of week), as Debian's cron reads them. Where a zone's
clocks are set, what is meant for certain times of a day happens once: in the hour that is left out as soon as it is
over, in the one that comes twice the first time. What is meant for every minute or hour goes on as time does.

The library (cronsim) is told nothing but what was checked here, and its answers are looked at: in the hour that comes
twice it can give a time that has passed. Names of zones are those of the IANA database as the package tzdata lists
them, so that no name reaches the file system; what a zone's clocks do is read from the machine, if it knows, and from
that package otherwise.
"""

from datetime import UTC, datetime, timedelta
from functools import cache, lru_cache
from importlib.resources import files
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

FIELDS = 5

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class CronError(Exception):
    """A line, or a time zone, that cannot be used. field: its name in a request. The message says why."""

    def __init__(self, field: str, why: str) -> None:
        super().__init__(f"{field}: {why}")
        self.field = field


def validate(cron: str, time_zone: str, now_ms: int) -> None:
    """Raises CronError for a line that cannot be read or never comes, and for a time zone that is none.

    now_ms: wall time in milliseconds since 1970.
    """
    if next_ms(cron, time_zone, now_ms) is None:
        raise CronError("cron", "has no time within fifty years")


@lru_cache(maxsize=1024)  # many timers of one line fire at the same moment
def next_ms(cron: str, time_zone: str, after_ms: int) -> int | None:
    """The first time behind after_ms, None when there is none within fifty years. Both are wall time in milliseconds.

    Raises CronError.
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
        raise CronError("cron", f"cannot be read: {str(error).lower()}") from None
    except OverflowError:
        pass  # behind the last year that can be written
    return None


@cache
def _names() -> frozenset[str]:
    return frozenset(files("tzdata").joinpath("zones").read_text(encoding="ascii").split())


def _zone(name: str) -> ZoneInfo:
    if name not in _names():
        raise CronError("timeZone", "must be a name of the IANA time zone database, such as Europe/Berlin")
    return ZoneInfo(name)
