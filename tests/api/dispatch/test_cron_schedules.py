"""The UTC offset of a scheduled time, and cron steps that exceed their field."""

from __future__ import annotations

from typing import Any

import pytest

from tests.api.support.server import Api, served

DAY_MS = 86_400_000


async def locate(api: Api) -> dict[str, Any]:
    return {"scopeId": await api.run(), "mailboxId": (await api.call("PUT", "/mailboxes/by-name/q", {}))["id"]}


async def finish_next(api: Api, where: dict[str, Any]) -> tuple[str, str]:
    """Complete the task that is ready, and return its input and the time in its key."""
    task = await api.call("POST", "/tasks/admit", where | {"holder": "w", "holderSession": "s"})
    assert (await api.call("POST", f"/tasks/{task['taskId']}/cancel", {})).status == 200
    return task["payload"], task["taskKey"].split(":", 2)[2]


@pytest.mark.parametrize(
    ("zone", "local", "utc"),
    [
        ("Asia/Tokyo", "2026-01-02T03:00:00.000+09:00", "2026-01-01T18:00:00.000Z"),
        ("America/St_Johns", "2026-01-01T03:00:00.000-03:30", "2026-01-01T06:30:00.000Z"),
        ("UTC", "2026-01-01T03:00:00.000Z", "2026-01-01T03:00:00.000Z"),
    ],
)
@served
async def test_input_is_in_the_time_zone_and_the_key_in_utc(api: Api, zone: str, local: str, utc: str) -> None:
    where = await locate(api)
    await api.call("POST", "/schedules", where | {"name": "n", "cron": "0 9 * * *", "timeZone": "Europe/Berlin"})
    await api.call("POST", "/schedules", where | {"name": "n", "cron": "0 3 * * *", "timeZone": zone})
    api.replica.advance(DAY_MS)
    assert await finish_next(api, where) == (local, utc)


@served
async def test_each_time_has_its_own_offset(api: Api) -> None:
    where = await locate(api)
    schedule = where | {"name": "n", "cron": "0 0 1 */6 *", "timeZone": "Europe/London"}
    await api.call("POST", "/schedules", schedule | {"at": "2025-06-30T23:00:00Z"})
    inputs = [(await finish_next(api, where))[0]]
    for _ in range(2):
        await api.call("POST", "/schedules", schedule | {"ttlMs": len(inputs)})
        api.replica.advance(184 * DAY_MS)
        inputs.append((await finish_next(api, where))[0])
    assert inputs == ["2025-07-01T00:00:00.000+01:00", "2026-07-01T00:00:00.000+01:00", "2027-01-01T00:00:00.000Z"]


@pytest.mark.parametrize(
    ("cron", "cause"),
    [
        ("*/90 * * * *", "'*/90' counts only up to 60 minutes"),
        ("0 0,1-23/36 * * *", "'0,1-23/36' counts only up to 24 hours"),
        ("0 0 */45 * *", "31 days"),
        ("0 0 1 */18 *", "12 months"),
        ("0 0 * * */14", "7 weekdays"),
    ],
)
@served
async def test_step_beyond_its_field_is_refused(api: Api, cron: str, cause: str) -> None:
    where = await locate(api)
    timer = {"scopeId": where["scopeId"]}
    for method, path, body in (
        ("POST", "/schedules", where | {"name": "n"}),
        ("POST", "/timers", timer),
        ("PUT", "/timers/by-name/t", timer | {"update": True}),
    ):
        new = await api.call(method, path, body | {"cron": cron})
        assert (await api.call(method, path, body | {"cron": "*/60 */24 */31 */12 */7"})).status == 201
        changed = await api.call(method, path, body | {"cron": cron})
        assert cause in new.error["message"]
        assert cause in changed.error["message"]
