"""Schedules of recurring timers, and the handling of missed times.

A recurrence is an interval in seconds, or a cron expression in a time zone. Intervals are computed here. Cron times are
not, because time zone data differs between machines. A node computes them and puts them in the log: the first with the
request that creates the timer, and each later one as the leader (`cron_scheduling`).

`missed` decides what happens to times that pass while the cluster is down or firings are not acked:

- SKIP: At most one firing is unacked. The timer pauses until the ack, and resumes at the first time after it.
- CATCH_UP: Every time fires, however late, until CATCH_UP_MAX firings are unacked. The timer then pauses as with SKIP.

An abandoned timer therefore pauses, and adds no firings to the log until one is acked or expires.
"""

import re
from typing import Annotated, Any, Literal, TypeAlias

from msgspec import Meta

from runstate_statemachine.core.context import View
from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import TIME_MS_MAX, Record

SKIP = "SKIP"
CATCH_UP = "CATCH_UP"
SECONDS_MAX = 3_650 * 86_400  # ten years
CATCH_UP_MAX = 100  # unacked firings per timer
CRON_MAX = 256
ZONE_DEFAULT = "UTC"
_CRON_FIELDS = {"minutes": 60, "hours": 24, "days": 31, "months": 12, "weekdays": 7}

EverySeconds: TypeAlias = Annotated[int, Meta(ge=1, le=SECONDS_MAX)]
Cron: TypeAlias = Annotated[str, Meta(min_length=1, max_length=CRON_MAX)]
TimeZone: TypeAlias = Annotated[str, Meta(min_length=1, max_length=64)]
WallMs: TypeAlias = Annotated[int, Meta(ge=0, le=TIME_MS_MAX)]  # a wall time that a node computes
OffsetMs: TypeAlias = Annotated[int, Meta(ge=-86_340_000, le=86_340_000)]  # from UTC, up to 23:59
Missed: TypeAlias = Literal["SKIP", "CATCH_UP"]


class Recurrence(Record, frozen=True):
    """The schedule of a recurring timer: either `every_seconds`, or `cron` with its `time_zone`."""

    every_seconds: int | None
    cron: str | None
    time_zone: str | None
    missed: str

    @property
    def unacked_max(self) -> int:
        """The maximum number of unacked firings."""
        return CATCH_UP_MAX if self.missed == CATCH_UP else 1


def from_request(
    every_seconds: int | None, cron: str | None, time_zone: str | None, missed: str | None
) -> Recurrence | None:
    """Return a request's recurrence, or None if it has none. Raises VALIDATION_FAILED for incompatible fields."""
    if every_seconds is None and cron is None:
        for field, given in (("timeZone", time_zone), ("missed", missed)):
            if given is not None:
                required = "cron" if field == "timeZone" else "everySeconds or cron"
                raise ApiError(VALIDATION_FAILED, f"{field}: requires {required}")
        return None
    if cron is None:
        if time_zone is not None:
            raise ApiError(VALIDATION_FAILED, "timeZone: requires cron")
        return Recurrence(every_seconds, None, None, missed or SKIP)
    if every_seconds is not None:
        raise ApiError(VALIDATION_FAILED, "cron: cannot be combined with everySeconds")
    return Recurrence(None, cron, time_zone or ZONE_DEFAULT, missed or SKIP)


def describe_long_step(cron: str) -> str | None:
    """Describe a step that exceeds its field, if there is one. For example, `*/90` minutes fires hourly."""
    for field, (unit, count) in zip(cron.split(), _CRON_FIELDS.items(), strict=False):
        if any(int(step) > count for step in re.findall(r"/([0-9]+)", field)):
            return f"{field!r} counts only up to {count} {unit} and starts again"
    return None


def check_steps(view: View, cron: str | None, stored: Recurrence | None, imported: bool) -> None:
    """Raise VALIDATION_FAILED if a step exceeds its field, unless the timer had this expression before."""
    if view.feature_level < 9 or cron is None or imported or (stored is not None and stored.cron == cron):
        return
    if (cause := describe_long_step(cron)) is not None:
        remedy = "for a fixed interval, use everySeconds, or `every` in a queue's schedule"
        raise ApiError(VALIDATION_FAILED, f"cron: {cause}, so it would fire more often than its step says; {remedy}")


def facts(recurrence: Recurrence | None) -> dict[str, Any]:
    """Return the recurrence's fields that are set, keyed by their JSON names."""
    if recurrence is None:
        return {}
    fields = {
        "everySeconds": recurrence.every_seconds,
        "cron": recurrence.cron,
        "timeZone": recurrence.time_zone,
        "missed": recurrence.missed,
    }
    return {name: fact for name, fact in fields.items() if fact is not None}


def next_occurrence(every_seconds: int, at_ms: int, after_ms: int) -> int:
    """Return the first time after `after_ms` in the series through `at_ms`, which must not be after `after_ms`."""
    assert at_ms <= after_ms, (at_ms, after_ms)
    every_ms = every_seconds * 1000
    return at_ms + every_ms * ((after_ms - at_ms) // every_ms + 1)
