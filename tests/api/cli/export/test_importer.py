"""An import restores the limits that it lifts, and keeps its own records apart from those of the export."""

import asyncio
import tracemalloc

from runstate_api.cli import main
from runstate_api.cli.client.http import RetryingClient
from runstate_api.cli.client.settings import Connection
from runstate_api.cli.export.export_file import check_export
from runstate_api.cli.export.exporter import export
from runstate_api.cli.export.importer import Importer
from runstate_api.cli.export.line_importer import LineImporter
from runstate_cluster.backup import create
from tests.api.cli.export.test_exporter import FAR, HOLDER, exported
from tests.api.cli.export.test_line_importer import fail_next, move
from tests.api.support.server import OPERATOR_KEY, served
from tests.statemachine.support.driver import Driver


def write_export(api, file):
    backup = file.with_name("backup")
    backup.write_bytes(b"".join(create.back_up_machine(api.replica.machine, "n1")))
    export(api.space, str(file), str(backup), None)


async def limits(api):
    (queue,), (pool,), (quota,) = [
        (await api.call("GET", f"/{plural}"))[plural] for plural in ("mailboxes", "permits", "allowances")
    ]
    space = await api.operate("PATCH", f"/spaces/{api.space}", {})
    return queue["backlogLimit"], pool["units"], quota["unitsLimit"], space["settings"]["maxRecords"]


@served
async def test_lifted_limits_are_reported_until_a_resumed_import_restores_them(api, tmp_path, monkeypatch, capsys):
    pool = (await api.call("POST", "/permits", {"name": "gpus", "units": 4}))["id"]
    quota = (await api.call("POST", "/allowances", {"name": "tokens", "unitsLimit": 100, "windowSeconds": 60}))["id"]
    needs = {"pools": [{"name": "gpus", "units": 4}], "quotas": [{"name": "tokens", "units": 80}]}
    run, queue = await api.run(), (await api.call("POST", "/mailboxes", {"name": "q", "requirements": needs}))["id"]
    for key in "abcd":
        await api.call("POST", "/tasks", {"scopeId": run, "mailboxId": queue, "taskKey": key, "requirements": needs})
    await fail_next(api, run, queue)
    await api.call("PATCH", f"/mailboxes/{queue}", {"backlogLimit": 1})
    await api.call("PATCH", f"/permits/{pool}", {"units": 2})
    await api.call("PATCH", f"/allowances/{quota}", {"unitsLimit": 50})
    await api.operate("PATCH", f"/spaces/{api.space}", {"settings": {"maxRecords": 5}})
    write_export(api, tmp_path / "export")
    monkeypatch.setenv("RUNSTATE_OPERATOR_KEY", OPERATOR_KEY)
    command, call = ["space", "import", str(tmp_path / "export"), "--endpoints", api.url], RetryingClient.call

    def interrupted_while_restoring(self, method, path, body=None, of=None):
        if body == {"backlogLimit": 1}:
            raise KeyboardInterrupt
        return call(self, method, path, body, of)

    with monkeypatch.context() as patched:
        patched.setattr(RetryingClient, "call", interrupted_while_restoring)
        assert await asyncio.to_thread(main, command) == 130
    warning = capsys.readouterr().err
    assert await asyncio.to_thread(main, command) == 0
    printed = capsys.readouterr()
    api.space = printed.out.strip()
    api.key = await api.make_key()
    assert f"space {api.space} is incomplete, and its limits may be lifted" in warning
    assert (printed.err, await limits(api)) == ("", (1, 2, 50, 5))
    assert [task["state"] for task in (await api.call("GET", "/tasks"))["tasks"]] == ["FAILED", *["PENDING"] * 3]

    await api.operate("PATCH", f"/spaces/{api.space}", {"settings": {"maxRecords": 1000}})
    assert await asyncio.to_thread(main, command) == 0
    assert await limits(api) == (1, 2, 50, 1000), "a finished import must not change the space again"


@served
async def test_a_finished_message_is_not_delivered_again(api, tmp_path):
    async def delivered():
        run, queue = await api.run(), (await api.call("PUT", "/mailboxes/by-name/mail", {}))["id"]
        await api.call("POST", f"/mailboxes/{queue}/messages", {"scopeId": run, "payload": 1, "workKey": "invoice-17"})
        taken = await api.call("POST", f"/mailboxes/{queue}/recv", {"scopeId": run} | HOLDER)
        if taken.body:
            await api.call("POST", f"/messages/{taken['message']['id']}/complete", {"token": taken["token"]})
        return bool(taken.body)

    assert await delivered()
    await move(api, tmp_path, exported(api, api.space))
    assert not await delivered()


@served
async def test_a_queue_does_not_get_its_earlier_requirements_back(api, tmp_path):
    await api.call("POST", "/permits", {"name": "gpus", "units": 1})
    queue = await api.call("POST", "/mailboxes", {"name": "q", "requirements": {"pools": [{"name": "gpus"}]}})
    await api.call("PATCH", f"/mailboxes/{queue['id']}", {"requirements": {}})
    await move(api, tmp_path, exported(api, api.space))
    assert (await api.call("PUT", "/mailboxes/by-name/q", {}))["requirements"] is None


@served
async def test_a_run_with_the_name_of_the_importers_own_stays_active(api, tmp_path):
    await api.run("import-of-a-space")
    await move(api, tmp_path, exported(api, api.space))
    assert [run["name"] for run in (await api.call("GET", "/scopes?state=ACTIVE"))["scopes"]] == ["import-of-a-space"]


@served
async def test_a_message_without_a_key_is_kept_beside_an_imported_one_that_had_its_id(api, tmp_path):
    run, queue = await api.run(), (await api.call("POST", "/mailboxes", {"name": "q"}))["id"]
    await api.call("POST", f"/mailboxes/{queue}/messages", {"scopeId": run, "payload": "first"})
    first = exported(api, api.space)
    await move(api, tmp_path, first)
    head, *lines = exported(api, api.space)
    second = {name: value for name, value in lines[-1].items() if name != "workKey"} | {"id": first[-1]["id"]}
    (tmp_path / "export.progress").unlink()
    await move(api, tmp_path, [head | {"lines": head["lines"] + 1, "takenAt": FAR}, *lines, second])
    assert (await api.call("GET", f"/mailboxes/{(await api.call('PUT', '/mailboxes/by-name/q', {}))['id']}"))[
        "ready"
    ] == 2


@served
async def test_a_dead_letter_with_a_huge_number_is_replayed(api, tmp_path):
    run, queue = await api.run(), (await api.call("POST", "/mailboxes", {"name": "q"}))["id"]
    await api.call("POST", f"/mailboxes/{queue}/messages", {"scopeId": run, "payload": "huge"})
    taken = await api.call("POST", f"/mailboxes/{queue}/recv", {"scopeId": run} | HOLDER)
    await api.call("POST", f"/messages/{taken['message']['id']}/nack", {"token": taken["token"], "retry": False})
    file = tmp_path / "export"
    write_export(api, file)
    file.write_text(file.read_text().replace('"huge"', "9" * 5000))
    api.space = await asyncio.to_thread(Importer(Connection((api.url,), OPERATOR_KEY), file).run)
    write_export(api, file)
    assert f'"state":"DEAD","priority":0,"payload":{"9" * 5000},' in file.read_text()


def test_export_and_the_check_before_an_import_hold_few_large_results_in_memory(tmp_path, monkeypatch):
    driver, result = Driver(checked=False, reload_every=1000), "x" * 60_000
    run, queue = driver.do("runs.join", name="r")["id"], driver.do("mailboxes.create", name="q")["id"]
    worker = {"scope_id": run, "holder": "w", "holder_session": "w"}
    for key in map(str, range(50)):
        driver.do("tasks.submit", scope_id=run, mailbox_id=queue, task_key=key)
        taken = driver.do("messages.receive", mailbox_id=queue, **worker)
        done = {"message_id": taken["message"]["id"], "token": taken["token"], "result": {"payload": result}}
        driver.do("messages.complete", **done)
        token = driver.do("once.acquire", key=key, **worker)["token"]
        driver.do("once.complete", scope_id=run, key=key, token=token, result=result)
    backup, file = tmp_path / "backup", tmp_path / "export"
    monkeypatch.setattr(create, "PART_BYTES", 100_000)
    backup.write_bytes(b"".join(create.back_up_machine(driver.first, "n1")))
    tracemalloc.start()
    try:
        export(driver.space, str(file), str(backup), None)
        check_export(file, LineImporter.CREATORS)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert file.read_text().count(result) == 100
    assert peak < 2_500_000  # the results have 6 MB
