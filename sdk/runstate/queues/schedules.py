"""Declare and cancel the schedules of a queue. The cluster submits their jobs, so no client has to stay running."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, tzinfo
from typing import Any

from runstate._core.identity.keys import check_name
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate.config.units import Duration, parse_duration
from runstate.errors import ConfigError
from runstate.queues.sending import Locate


def parse(name: str, cron: str | None, every: Duration | None, time_zone: str | tzinfo | None) -> dict[str, Any]:
    """Return a schedule's name and recurrence as request fields. Raises ConfigError."""
    check_name(name, "schedule")
    if (cron is None) == (every is None):
        raise ConfigError(f"schedule {name!r}: pass exactly one of cron= and every=")
    if every is None:
        return drop_none(name=name, cron=cron, timeZone=None if time_zone is None else _zone_name(time_zone))
    if time_zone is not None:
        raise ConfigError(f"schedule {name!r}: time_zone= applies only to cron=; remove it, or use cron=")
    seconds = round(parse_duration(every, "every"), 6)  # "1.1h" is not exact as a float
    if seconds < 1 or seconds % 1:
        raise ConfigError(f"every: must be a whole number of seconds, 1 or more, not {every!r:.80}")
    return {"name": name, "everySeconds": int(seconds)}


def _zone_name(zone: str | tzinfo) -> str:
    name = "UTC" if zone is UTC else getattr(zone, "key", zone)
    if not isinstance(name, str):
        raise ConfigError(f'time_zone: must be a name such as "Europe/Berlin", or a ZoneInfo, not {zone!r:.80}')
    return name


async def declare(space: Space, locate: Locate, fields: Mapping[str, Any]) -> None:
    """Create or update a schedule. `fields` has the result of `parse` and the fields of its jobs. Private loop only."""
    address = await locate()
    body = {"scopeId": address.run.id, "mailboxId": address.mailbox_id, **address.fields_of(fields)}
    await space.request("POST", "/schedules", body)


async def cancel(space: Space, locate: Locate, name: str) -> bool:
    """Cancel a schedule, and return whether it existed. Private loop only."""
    check_name(name, "unschedule")
    address = await locate()
    body = {"scopeId": address.run.id, "mailboxId": address.mailbox_id, "name": name}
    return bool((await space.request("POST", "/schedules/cancel", body)).body["cancelled"])
