"""A resumed import creates each run and timer once, and never mistakes one for that of another line."""

import asyncio
import json
from unittest.mock import patch

import pytest

from runstate_api.cli.client.http import RetryingClient
from runstate_api.cli.client.settings import Connection
from runstate_api.cli.export.importer import Importer
from runstate_statemachine.schema.types import time_text
from tests.api.cli.export.test_exporter import FAR, Interrupted, exported, plain
from tests.api.support.server import OPERATOR_KEY, served

HOUR_MS = 3_600_000


async def resume(api, tmp_path, *, after):
    """Move the space, with a pause of two hours after the first response from a path that ends with `after`.

    Returns the export of the new space, and points `api` at it.
    """
    file, call = tmp_path / "export", RetryingClient.call
    file.write_text("".join(json.dumps(line) + "\n" for line in exported(api, api.space)))

    def interrupted(self, method, path, *arguments):
        response = call(self, method, path, *arguments)
        if path.endswith(after):
            raise Interrupted
        return response

    connection = Connection((api.url,), OPERATOR_KEY)
    with patch.object(RetryingClient, "call", interrupted), pytest.raises(Interrupted):
        await asyncio.to_thread(Importer(connection, file).run)
    api.replica.advance(2 * HOUR_MS)
    api.space = await asyncio.to_thread(Importer(connection, file).run)
    api.key = await api.make_key()
    return exported(api, api.space)


async def created(api, kind):
    """Return the names of all objects of this kind that the space has had."""
    return [
        event["payload"].get("name") for event in (await api.call("GET", f"/events?types={kind}.created"))["events"]
    ]


def in_an_hour(api):
    return time_text(api.replica.machine.wall_now_ms + HOUR_MS)


@pytest.mark.parametrize("after", ["/timers/by-name/reminder", "/cancel", "/timers"])
@served
async def test_a_cancelled_timer_is_neither_replaced_nor_taken_for_the_next(api, tmp_path, after):
    timer = {"scopeId": await api.run(), "at": FAR}
    named = await api.call("PUT", "/timers/by-name/reminder", timer)
    await api.call("POST", f"/timers/{named['id']}/cancel", {})
    await api.call("POST", "/timers", timer)
    before = exported(api, api.space)
    assert plain(await resume(api, tmp_path, after=after))[1:] == plain(before)[1:]
    assert await created(api, "timer") == ["reminder", None]


@pytest.mark.parametrize("name", [None, "nightly"])
@served
async def test_a_shared_run_that_has_expired_is_neither_replaced_nor_taken_for_the_next(api, tmp_path, name):
    await api.run("nightly", deadline=in_an_hour(api))
    await api.call("POST", "/scopes", {"name": name})
    after = await resume(api, tmp_path, after="/runs/nightly")
    assert [(line.get("name"), line["shared"]) for line in after[1:]] == [(name, False)]
    assert (await created(api, "scope"))[1:] == ["nightly", name]  # the first is the importer's own


@served
async def test_a_timer_of_a_run_that_has_expired_is_not_taken_for_the_next(api, tmp_path):
    await api.call("POST", "/timers", {"scopeId": await api.run("short", deadline=in_an_hour(api)), "at": FAR})
    queue = (await api.call("POST", "/mailboxes", {"name": "q"}))["id"]
    schedule = {"scopeId": await api.run("short"), "mailboxId": queue, "name": "digest", "everySeconds": 86_400}
    await api.call("POST", "/schedules", schedule)
    await api.call("POST", "/timers", {"scopeId": await api.run("long"), "at": FAR})
    after = await resume(api, tmp_path, after="/schedules")
    assert [line["fireAt"] for line in after if line["type"] == "timer"] == [FAR]


@pytest.mark.parametrize("parent_expires", [True, False])
@served
async def test_the_run_of_a_group_is_not_taken_for_the_next(api, tmp_path, parent_expires):
    """Either the group cannot be found again, or it has been purged and is created anew."""
    soon, other = {"deadline": in_an_hour(api)}, await api.run("other")
    parent = await api.run("short", **soon) if parent_expires else other
    queue = (await api.call("POST", "/mailboxes", {"name": "q"}))["id"]
    group = {"parentScopeId": parent, "mailboxId": queue, "name": "pages", "condition": "ALL_TERMINAL", "ttlMs": 0}
    assert (await api.call("POST", "/task-groups", group | soon)).status == 201
    await api.call("POST", "/scopes", {"parentId": other, "childLimit": 7})
    after = await resume(api, tmp_path, after="/task-groups")
    assert [line["childLimit"] for line in after if "childLimit" in line] == [7]
