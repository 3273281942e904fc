"""Export and import: a space round-trips unchanged, even if the import is interrupted repeatedly."""

from __future__ import annotations

import asyncio
import fcntl
import io
import json
from pathlib import Path
from typing import Any
from urllib.parse import quote

import msgspec
import pytest

from runstate_api.cli.client.http import RetryingClient
from runstate_api.cli.client.settings import Connection
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.export.backup_loader import load_space
from runstate_api.cli.export.exporter import lines
from runstate_api.cli.export.importer import Importer
from runstate_cluster.backup.create import back_up_machine
from runstate_cluster.backup.format import Reader
from tests.api.support.server import OPERATOR_KEY, Api, served, serving

HOLDER = {"holder": "w", "holderSession": "w", "leaseSeconds": 3600}
FAR = "2090-01-01T00:00:00.000Z"


async def fill(api: Api) -> None:
    """Create one object of each kind, both exportable and not."""
    await api.call("POST", "/allowances", {"name": "calls", "unitsLimit": 5, "windowSeconds": 60})
    pool = (await api.call("POST", "/permits", {"name": "gpu", "units": 1}))["id"]
    await api.call("PATCH", f"/permits/{pool}", {"units": 2})
    budget = {"name": "money", "currency": "EUR", "scale": 2, "limitMinor": "1000", "softLimitMinor": "900"}
    budget_id = (await api.call("POST", "/budgets", budget | {"limitMinor": "10", "softLimitMinor": "9"}))["id"]
    await api.call("PATCH", f"/budgets/{budget_id}", {"limitMinor": "20"})
    await api.call("PATCH", f"/budgets/{budget_id}", {"limitMinor": "1000", "softLimitMinor": "900"})
    needs = {"pools": [{"name": "gpu", "units": 1}], "quotas": [], "budgets": []}
    box = (await api.call("POST", "/mailboxes", {"name": "work", "maxAttempts": 1, "requirements": needs}))["id"]
    run = await api.run(quote("a/b:c%+ ü", safe=""), deadline=FAR)
    child = (await api.call("POST", "/scopes", {"name": "step", "parentId": run, "childLimit": 3}))["id"]
    await api.call("POST", f"/scopes/{await api.run('over')}/complete")
    held = await api.call(
        "POST", f"/budgets/{budget_id}/reserve", {"scopeId": run, "holder": "w", "amountMinor": "250"}
    )
    settle = {"reservationId": held["reservationId"], "amountMinor": "250", "workKey": "w"}
    assert (await api.call("POST", f"/budgets/{budget_id}/settle", settle)).status == 200
    for name, cost in (("sub-cent", "0.0004"), ("overdrawn", "12.5")):
        path = f"/budgets/{(await api.call('POST', '/budgets', budget | {'name': name}))['id']}"
        held = await api.call("POST", f"{path}/reserve", {"scopeId": run, "holder": "w", "amount": "0.001"})
        final = {"reservationId": held["reservationId"], "amount": cost, "workKey": "w", "final": True}
        assert (await api.call("POST", f"{path}/settle", final)).status == 200
    exact = {"budgets": [{"name": "sub-cent", "reserve": "0.004"}]}
    assert (await api.call("POST", "/mailboxes", {"name": "cheap", "requirements": exact})).status == 201
    await api.call("POST", "/work-limits", {"name": "few", "scopeId": run, "maxOutstanding": 2})
    for key, end in (
        ("done", {"result": {"a": [1, "ü"]}}),
        ("failed", {"error": "no", "maxAttempts": 1}),
        ("held", {}),
    ):
        once = {"scopeId": child, "key": key}
        work = {"fingerprint": "news"} if key == "done" else {}
        token = (await api.call("POST", "/once/acquire", once | HOLDER | work))["token"]
        if end:
            path = "/once/complete" if "result" in end else "/once/fail"
            assert (await api.call("POST", path, once | end | {"token": token})).status == 200
    for key in ("succeeds", "fails", "is cancelled", "is worked on", "waits"):
        task = {"scopeId": child, "mailboxId": box, "taskKey": key, "input": {"for": key}, "workLimit": "few"}
        id_ = (await api.call("POST", "/tasks", task))["taskId"]
        if key == "is cancelled":
            await api.call("POST", f"/tasks/{id_}/cancel", {"reason": "cancelled before the import"})
        elif key != "waits":
            taken = await api.call("POST", "/tasks/admit", {"scopeId": child, "mailboxId": box} | HOLDER)
            token = {"token": taken["token"]}
            if key == "succeeds":
                await api.call("POST", f"/messages/{taken['messageId']}/complete", token | {"result": {"payload": 7}})
            elif key == "fails":
                await api.call("POST", f"/messages/{taken['messageId']}/nack", token | {"retry": False, "error": "no"})
    for work_key in ("dead", "ready"):
        sent = {"scopeId": run, "payload": [work_key], "workKey": work_key, "priority": 5}
        await api.call("POST", f"/mailboxes/{box}/messages", sent)
        if work_key == "dead":
            taken = await api.call("POST", f"/mailboxes/{box}/recv", {"scopeId": run} | HOLDER)
            assert taken["message"]["payload"] == ["dead"]
            nack = {"token": taken["token"], "retry": False, "error": "no"}
            await api.call("POST", f"/messages/{taken['message']['id']}/nack", nack)
    await api.call("PUT", "/timers/by-name/wake", {"scopeId": run, "at": FAR})
    await api.call("POST", "/timers", {"scopeId": run, "at": FAR, "everySeconds": 3600, "missed": "CATCH_UP"})
    assert (await api.call("POST", f"/mailboxes/{box}/pause", {})).status == 200


def exported(api: Api, space: str) -> list[dict[str, Any]]:
    """Return the export, which must not depend on the tables that the command does not load from its backup."""
    machine, origin = api.replica.machine, ("cls_memory", "2026-01-01T00:00:00.000Z")
    found = list(lines(machine, space, *origin))
    backup = Reader(io.BytesIO(b"".join(back_up_machine(machine, "n1"))))
    assert list(lines(load_space(backup, space, io.BytesIO()), space, *origin)) == found
    return [json.loads(msgspec.json.encode(line)) for line in found]


def plain(exported: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the export with each ID replaced by its object's line number.

    Earlier settings are left out, because an import adds those that a queue has during the replay.
    """
    places = {line["id"]: place for place, line in enumerate(exported) if "id" in line}
    return [
        {
            name: places.get(value, value) if isinstance(value, str) else value
            for name, value in line.items()
            if name != "earlier"
        }
        for line in exported
    ]


class Interrupted(BaseException):
    pass


@served
async def test_space_round_trips_despite_repeated_interruptions(
    api: Api, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fill(api)
    before = exported(api, api.space)
    assert [line.get("spent") for line in before if line["type"] == "budget"] == [None, "0.0004", "12.50"]
    assert [line.get("fingerprint") for line in before if line["type"] == "once"] == ["news", None]
    kinds = {line["type"] for line in before}
    assert kinds == {
        *("space", "quota", "pool", "budget", "mailbox", "run", "workLimit", "once", "task", "mailboxSettings"),
        *("message", "timer"),
    }
    file = tmp_path / "space.jsonl"
    file.write_text("".join(json.dumps(line) + "\n" for line in before))
    calls, call, left = 0, RetryingClient.call, 1

    def interrupted(self: RetryingClient, *arguments: Any) -> Any:
        """Interrupt after a response and before progress is recorded: after one call, then two more, and so on."""
        nonlocal calls, left
        answer = call(self, *arguments)
        calls, left = calls + 1, left - 1
        if not left:
            raise Interrupted
        return answer

    monkeypatch.setattr(RetryingClient, "call", interrupted)
    async with serving() as other:
        connection = Connection((other.url,), OPERATOR_KEY)
        for attempt in range(1, 100):
            left = 1 + attempt // 2
            try:
                space = await asyncio.to_thread(Importer(connection, file).run)
                break
            except Interrupted:
                other.replica.advance(1_000_000)  # its leases and idempotency records expire
        assert attempt > 5
        after = exported(other, space)
        for line in after:
            if line.get("state") == "SUCCEEDED":
                line.pop("error", None)  # an interrupted replay is an attempt whose lease expired
        assert plain(after) == plain(before)
        spaces = (await other.operate("GET", "/spaces"))["spaces"]
        assert [one["name"] for one in spaces] == ["default", "default"]
        assert (await other.operate("GET", f"/spaces/{space}/keys"))["keys"] == []


@served
async def test_run_past_its_deadline_is_skipped_with_its_contents(api: Api, tmp_path: Path) -> None:
    run = await api.run("root", deadline="2030-01-01T00:00:00.000Z")
    child = (await api.call("POST", "/scopes", {"parentId": run}))["id"]
    await api.call("POST", "/timers", {"scopeId": child, "at": FAR})
    await api.run("another")
    file = tmp_path / "space.jsonl"
    text = "".join(json.dumps(line) + "\n" for line in exported(api, api.space))
    file.write_text(text.replace("2030-01-01", "2020-01-01"))
    importer = Importer(Connection((api.url,), OPERATOR_KEY), file)
    space = await asyncio.to_thread(importer.run)
    assert importer.skipped == 2
    assert [line["name"] for line in exported(api, space) if line["type"] == "run"] == ["another"]


@served
async def test_invalid_export_is_rejected_with_its_line_number(api: Api, tmp_path: Path) -> None:
    connection, head = Connection((api.url,), OPERATOR_KEY), json.dumps(exported(api, api.space)[0] | {"lines": 2})
    cases = {
        "": "is empty",
        "[]": "failed to parse line 1 of ",
        "{": "is truncated: it ends inside line 1",
        '{"type":"space","format":2}': "or was written by a newer release",
        f'{head}\n{{"type":[]}}': "failed to parse line 2 of ",
        f'{head}\n{{"type":"pool","name":"p","units":1,"id":{{}}}}': "failed to parse line 2 of ",
        f'{head}\n{{"type":"ghost"}}': "line 2: unknown type 'ghost'",
        f'{head}\n{{"type":"once","scopeId":"scp_1"}}': "line 2: no earlier line has the ID 'scp_1'",
        f'{head}\n{{"type":"once"}}': "line 2: it was modified",
        f'{head}\n{{"type":"pool","name":"p","units":-1}}': "failed to import line 2: VALIDATION_FAILED: units",
    }
    for number, (text, said) in enumerate(cases.items()):
        file = tmp_path / str(number)
        file.write_text(text)
        with pytest.raises(CommandError, match=said):
            await asyncio.to_thread(Importer(connection, file).run)


@served
async def test_import_resumes_from_a_truncated_progress_file(api: Api, tmp_path: Path) -> None:
    run = await api.run()
    for _ in range(3):  # identical except for their IDs
        await api.call("POST", "/timers", {"scopeId": run, "at": FAR})
    before = exported(api, api.space)
    file, notes = tmp_path / "space.jsonl", tmp_path / "space.jsonl.progress"
    file.write_text("".join(json.dumps(line) + "\n" for line in before))
    notes.touch()
    connection = Connection((api.url,), OPERATOR_KEY)
    space = await asyncio.to_thread(Importer(connection, file).run)
    with notes.open() as other:
        fcntl.flock(other, fcntl.LOCK_EX)
        with pytest.raises(CommandError, match="is being imported by another process"):
            await asyncio.to_thread(Importer(connection, file).run)
    for size in (-10, -100):
        notes.write_bytes(notes.read_bytes()[:size])
        assert await asyncio.to_thread(Importer(connection, file).run) == space
    assert plain(exported(api, space)) == plain(before)


@served
async def test_an_import_into_another_cluster_is_not_resumed_in_a_space_with_the_same_id(
    api: Api, tmp_path: Path
) -> None:
    await api.run()
    (head, run), connection = exported(api, api.space), Connection((api.url,), OPERATOR_KEY)
    file, progress = tmp_path / "space.jsonl", tmp_path / "space.jsonl.progress"
    file.write_text(f"{json.dumps(head)}\n{json.dumps(run)}\n")
    await asyncio.to_thread(Importer(connection, file).run)
    unrelated, begun = await api.make_space(), json.loads(progress.read_text().splitlines()[0])
    progress.write_text(json.dumps(begun | {"space": unrelated, "clusterId": f"not {begun['clusterId']}"}) + "\n")
    with pytest.raises(CommandError, match="belongs to an import into another cluster; delete it"):
        await asyncio.to_thread(Importer(connection, file).run)
    assert [line["type"] for line in exported(api, unrelated)] == ["space"]


@served
async def test_a_payload_is_moved_as_it_was_written(api: Api, tmp_path: Path) -> None:
    payload = b"[1.10,12345678901234567890.5,1E400,-0,%b]" % (b"9" * 5000)
    run, box = await api.run(), (await api.call("POST", "/mailboxes", {"name": "m"}))["id"]
    sent = b'{"scopeId":"%b","payload":%b}' % (run.encode(), payload)
    assert (await api.call("POST", f"/mailboxes/{box}/messages", sent)).status == 201
    once = {"scopeId": run, "key": "k"}
    token = (await api.call("POST", "/once/acquire", once | HOLDER))["token"]
    end = b'{"scopeId":"%b","key":"k","token":"%b","result":%b}' % (run.encode(), token.encode(), payload)
    assert (await api.call("POST", "/once/complete", end)).status == 200

    def written(space: str) -> list[bytes]:
        return [msgspec.json.encode(line) + b"\n" for line in lines(api.replica.machine, space, "cls_memory", FAR)]

    (tmp_path / "s").write_bytes(b"".join(written(api.space)))
    space = await asyncio.to_thread(Importer(Connection((api.url,), OPERATOR_KEY), tmp_path / "s").run)
    assert [line.count(payload) for line in written(space)] == [0, 0, 0, 1, 0, 1]
