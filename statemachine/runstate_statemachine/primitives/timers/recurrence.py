"""When a timer that fires again and again does so next, and what becomes of times that came too late.

A recurrence is a number of seconds, or a cron line in a time zone. Seconds are counted here. Cron lines are not: what a
zone's clocks do is data that differs between machines, so a node works the time out and tells it in the log, the first
one with the request that arms the timer (`timer_arming`), every later one as the leader (`schedules`).

`missed` says what happens to times that nobody was there for, the cluster or whoever acks:
SKIP: one firing waits for its ack at most. Until that came no other one fires; the next time is the first one after it.
CATCH_UP: each time fires, also late, and CATCH_UP_MAX firings wait at most. Those over it are skipped like that.
So a timer that nobody looks after comes to rest, and costs the log nothing until somebody acks.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal, TypeAlias

from msgspec import Meta

from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import TIME_MS_MAX, Record

SKIP = "SKIP"
CATCH_UP = "CATCH_UP"
SECONDS_MAX = 3_650 * 86_400  # ten years
CATCH_UP_MAX = 100  # firings of one timer that wait for their acks
CRON_MAX = 256
ZONE_DEFAULT = "UTC"

EverySeconds: TypeAlias = Annotated[int, Meta(ge=1, le=SECONDS_MAX)]
Cron: TypeAlias = Annotated[str, Meta(min_length=1, max_length=CRON_MAX)]
TimeZone: TypeAlias = Annotated[str, Meta(min_length=1, max_length=64)]
WallMs: TypeAlias = Annotated[int, Meta(ge=0, le=TIME_MS_MAX)]  # a time that the node tells
Missed: TypeAlias = Literal["SKIP", "CATCH_UP"]


class Recurrence(Record, frozen=True):
    """every_seconds or cron, the other one is None. time_zone: in which the cron line is read, None without one."""

    every_seconds: int | None
    cron: str | None
    time_zone: str | None
    missed: str

    @property
    def unacked_max(self) -> int:
        """How many firings may wait for their acks at once."""
        return CATCH_UP_MAX if self.missed == CATCH_UP else 1


def from_request(
    every_seconds: int | None, cron: str | None, time_zone: str | None, missed: str | None
) -> Recurrence | None:
    """The recurrence that a request names, None when it names none. Raises VALIDATION_FAILED for what does not fit
    together.
    """
    if every_seconds is None and cron is None:
        for field, given in (("timeZone", time_zone), ("missed", missed)):
            if given is not None:
                needs = "cron" if field == "timeZone" else "everySeconds or cron"
                raise ApiError(VALIDATION_FAILED, f"{field}: only together with {needs}")
        return None
    if cron is None:
        if time_zone is not None:
            raise ApiError(VALIDATION_FAILED, "timeZone: only together with cron")
        return Recurrence(every_seconds, None, None, missed or SKIP)
    if every_seconds is not None:
        raise ApiError(VALIDATION_FAILED, "cron: not together with everySeconds")
    return Recurrence(None, cron, time_zone or ZONE_DEFAULT, missed or SKIP)


def facts(recurrence: Recurrence | None) -> dict[str, Any]:
    """What is told of a recurrence, by the names on the wire."""
    if recurrence is None:
        return {}
    told = {
        "everySeconds": recurrence.every_seconds,
        "cron": recurrence.cron,
        "timeZone": recurrence.time_zone,
        "missed": recurrence.missed,
    }
    return {name: fact for name, fact in told.items() if fact is not None}


def next_occurrence(every_seconds: int, at_ms: int, after_ms: int) -> int:
    """The first time of a series behind after_ms; at_ms is one of its times, and no later one."""
    assert at_ms <= after_ms, (at_ms, after_ms)
    every_ms = every_seconds * 1000
    return at_ms + every_ms * ((after_ms - at_ms) // every_ms + 1)
