"""Export and import of a service's space: keyed runs, tags, `useRun`, TTLs and split budgets."""

import asyncio
import json
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import astuple

from runstate_api.cli.client.http import RetryingClient
from runstate_api.cli.client.settings import Connection
from runstate_api.cli.export.importer import Importer
from runstate_statemachine.primitives.budgets.spending_handlers import ListSpending, list_all
from runstate_statemachine.primitives.budgets.spending_restore import ROWS_MAX
from tests.api.cli.export.test_exporter import HOLDER, Interrupted, exported
from tests.api.support.server import OPERATOR_KEY, Api, served, serving

HOUR_MS = 3_600_000
Line = dict[str, Any]


async def fill(api: Api) -> None:
    """Create a service's requests, and outcomes that are 61 minutes old and have TTLs of 1, 2 and 9 hours."""
    root, queue = await api.run("service"), (await api.call("POST", "/mailboxes", {"name": "q"}))["id"]
    for key, end in (("done", "complete"), ("stopped", "cancel"), ("late", None), ("open", None)):
        deadline = "2001-01-01T00:00:00Z" if key == "late" else None
        child = {"parentId": root, "key": key, "tags": {"customer": "acme"}, "deadline": deadline}
        run = (await api.call("POST", "/scopes", child))["id"]
        if end:
            await api.call("POST", f"/scopes/{run}/{end}")

    async def submit(key: str, hours: int) -> None:
        task = {"scopeId": run, "mailboxId": queue, "taskKey": key, "input": key, "useRun": True}
        assert (await api.call("POST", "/tasks", task | {"ttlMs": hours * HOUR_MS, "submissionId": key}))["created"]

    for key, hours in (("1h", 1), ("2h", 2), ("9h", 9), ("failed", 1)):
        await submit(key, hours)
        taken = await api.call("POST", "/tasks/admit", {"scopeId": run, "mailboxId": queue} | HOLDER)
        action, body = ("nack", {"retry": False, "error": "no"}) if key == "failed" else ("complete", {})
        await api.call("POST", f"/messages/{taken['messageId']}/{action}", {"token": taken["token"], **body})
        if key != "failed":
            once = {"scopeId": run, "key": key}
            held = await api.call("POST", "/once/acquire", once | HOLDER | {"ttlMs": hours * HOUR_MS})
            await api.call("POST", "/once/complete", once | {"token": held["token"], "result": 1})
    api.replica.advance(HOUR_MS + 60_000)
    again = {"scopeId": run, "mailboxId": queue, "taskKey": "failed", "ttlMs": HOUR_MS, "submissionId": "again"}
    assert (await api.call("POST", "/tasks", again | {"useRun": True}))["created"]


def summary(lines: list[Line]) -> list[tuple[object, ...]]:
    """Return each keyed line's type, key, state, tags or `useRun`, and TTL in whole hours, rounded up."""
    return [
        (
            line["type"],
            key,
            line.get("state"),
            line.get("tags", line.get("useRun")),
            -(-line.get("ttlMs", 0) // HOUR_MS),
        )
        for line in lines
        if (key := line.get("key", line.get("taskKey")))
    ]


async def export(api: Api, folder: Path) -> tuple[Path, list[Line]]:
    await fill(api)
    file, lines = folder / "space.jsonl", exported(api, api.space)
    file.write_text("".join(json.dumps(line) + "\n" for line in lines))
    return file, lines


@served
async def test_keys_and_tags_move_and_outcomes_keep_their_expiry(
    api: Api, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file, before = await export(api, tmp_path)
    runs = [
        ("run", key, state, {"customer": "acme"}, 0)
        for key, state in (("done", "COMPLETED"), ("stopped", "CANCELLED"), ("late", "EXPIRED"), ("open", None))
    ]
    unfinished = [("task", "failed", "FAILED", True, 0), ("task", "failed", "WAITING", True, 1)]
    assert summary(before) == [
        *runs,
        *(("once", "2h", "DONE", None, 1), ("once", "9h", "DONE", None, 8)),
        *(("task", "2h", "SUCCEEDED", True, 1), ("task", "9h", "SUCCEEDED", True, 8)),
        *unfinished,
    ]
    call, seen = RetryingClient.call, set()

    def interrupted(self: RetryingClient, method: str, path: str, body: Any = None, of: object = None) -> Any:
        """Interrupt after the first creation of each run and task."""
        response = call(self, method, path, body, of)
        if path in ("/scopes", "/tasks") and (made := response.get("id", response.get("taskId"))) not in seen:
            seen.add(made)
            raise Interrupted
        return response

    monkeypatch.setattr(RetryingClient, "call", interrupted)
    async with serving() as other:
        other.replica.clocks.wall_ms = api.replica.clocks.wall_ms + 2 * HOUR_MS
        space = None
        while space is None:
            with suppress(Interrupted):
                space = await asyncio.to_thread(Importer(Connection((other.url,), OPERATOR_KEY), file).run)
        after = exported(other, space)
    assert summary(after) == [*runs, ("once", "9h", "DONE", None, 6), ("task", "9h", "SUCCEEDED", True, 6), *unfinished]


@served
async def test_split_budgets_keep_the_spending_and_limit_of_each_key(
    api: Api, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, usd = await api.run("service"), {"currency": "USD", "scale": 2, "limitMinor": "100"}
    customer = (await api.call("POST", "/budgets", usd | {"name": "c", "byTag": "customer"}))["id"]
    request = (await api.call("POST", "/budgets", usd | {"name": "r", "perRun": True}))["id"]
    for key, tag, amount in (("open", "acme", "0.9004"), ("done", "globex", "0.75")):
        run = (await api.call("POST", "/scopes", {"parentId": root, "key": key, "tags": {"customer": tag}}))["id"]
        for budget in (customer, request):
            charge = {"scopeId": run, "holder": "ann", "amount": amount, "workKey": key}
            await api.call("POST", f"/budgets/{budget}/charge", charge)
    await api.call("POST", f"/scopes/{run}/complete")
    await api.call("POST", f"/budgets/{customer}/key-limit", {"key": "initech", "limitMinor": "0"})
    file, before = tmp_path / "space.jsonl", exported(api, api.space)
    file.write_text("".join(json.dumps(line) + "\n" for line in before))
    call = RetryingClient.call

    def twice(self: RetryingClient, method: str, path: str, body: Any = None, of: object = None) -> Any:
        """Repeat each charge and change of a key, as a resumed import does."""
        if path.startswith("/budgets/bdg_"):
            call(self, method, path, body, of)
        return call(self, method, path, body, of)

    monkeypatch.setattr(RetryingClient, "call", twice)
    async with serving() as other:
        after = exported(other, await asyncio.to_thread(Importer(Connection((other.url,), OPERATOR_KEY), file).run))
    for lines in (before, after):
        names = {line["id"]: line.get("key") for line in lines if line["type"] == "run"}
        assert [
            (line["name"], names.get(line.get("scopeId"), line.get("key")), line.get("spent"), line.get("limitMinor"))
            for line in lines
            if line["type"].startswith("budget")
        ] == [
            ("c", None, "1.6504", "100"),
            ("r", None, "1.6504", "100"),
            ("c", "acme", "0.9004", None),
            ("c", "globex", "0.75", None),
            ("c", "initech", None, "0"),
            ("r", "open", "0.9004", None),
        ]


@pytest.mark.parametrize("days_later", [0, 1])
@served
async def test_bills_move_and_stay_in_their_periods(api: Api, tmp_path: Path, days_later: int) -> None:
    def bill(of: Api, space: str, period: Any) -> tuple[list[tuple[object, ...]], list[tuple[object, ...]]]:
        request = ListSpending(by="tag", tag="customer", period=period)
        report = list_all(of.replica.machine.view(space, b""), request)
        return [astuple(row)[1:] for row in report.spending], [astuple(one)[1:] for one in report.periods]

    daily = {"name": "c", "currency": "USD", "scale": 2, "limitMinor": "100", "byTag": "customer", "resetEvery": "DAY"}
    budget = (await api.call("POST", "/budgets", daily))["id"]
    for day, customers in enumerate((ROWS_MAX + 1, 2)):
        api.replica.advance(day * 24 * HOUR_MS)
        for number in range(customers):
            run = (await api.call("POST", "/scopes", {"tags": {"customer": f"c{number}"}}))["id"]
            charge = {"scopeId": run, "holder": "ann", "amount": f"0.{number}004", "workKey": run}
            await api.call("POST", f"/budgets/{budget}/charge", charge)
    file, lines = tmp_path / "space.jsonl", exported(api, api.space)
    file.write_text("".join(json.dumps(line) + "\n" for line in lines))
    api.replica.advance(days_later * 24 * HOUR_MS)
    await api.run("tick")
    async with serving() as other:
        other.replica.clocks.wall_ms = api.replica.clocks.wall_ms
        space = await asyncio.to_thread(Importer(Connection((other.url,), OPERATOR_KEY), file).run)
        assert len(bill(other, space, "previous")[0]) == (2 if days_later else ROWS_MAX + 1)
        for period in ("previous", "current", "all"):
            assert bill(other, space, period) == bill(api, api.space, period)
