"""After an import, failed tasks can be retried, and paused queues and earlier settings still apply."""

import asyncio
import json

from runstate_api.cli.client.settings import Connection
from runstate_api.cli.export.importer import Importer
from tests.api.cli.export.test_exporter import HOLDER, exported
from tests.api.support.server import OPERATOR_KEY, served


async def move(api, tmp_path, lines):
    """Import the lines, and point `api` at the new space."""
    file = tmp_path / "export"
    file.write_text("".join(json.dumps(line) + "\n" for line in lines))
    api.space = await asyncio.to_thread(Importer(Connection((api.url,), OPERATOR_KEY), file).run)
    api.key = await api.make_key()


async def fail_next(api, run, queue, **nack):
    taken = await api.call("POST", f"/mailboxes/{queue}/recv", {"scopeId": run, "includeDescendants": True} | HOLDER)
    body = {"token": taken["token"], "retry": False, "error": "no", **nack}
    return (await api.call("POST", f"/messages/{taken['message']['id']}/nack", body))["taskId"]


@served
async def test_the_current_failure_of_a_key_is_retried_with_its_input_and_requirements(api, tmp_path):
    run, queue = await api.run(), (await api.call("POST", "/mailboxes", {"name": "q"}))["id"]
    await api.call("POST", "/allowances", {"name": "search", "unitsLimit": 1, "windowSeconds": 3600})
    needs = {"pools": [], "quotas": [{"name": "search", "units": 1}], "budgets": []}
    task = {"scopeId": run, "mailboxId": queue, "taskKey": "k", "input": [7], "label": "page 7", "requirements": needs}
    await api.call("POST", "/tasks", task)
    await api.call("POST", f"/tasks/{await fail_next(api, run, queue, error='first')}/retry", {})
    await fail_next(api, run, queue, error="second", traceback="line 1")
    await move(api, tmp_path, exported(api, api.space))

    (listed,) = (await api.call("GET", "/tasks"))["tasks"]
    failed = await api.call("GET", f"/tasks/{listed['id']}")
    assert [failed[name] for name in ("input", "label", "lastError", "traceback")] == [
        [7],
        "page 7",
        "second",
        "line 1",
    ]
    assert (await api.call("GET", "/allowances"))["allowances"][0]["consumed"] == 0
    retried = await api.call("POST", f"/tasks/{listed['id']}/retry", {})
    assert (await api.call("GET", f"/tasks/{retried['taskId']}"))["requirements"] == needs


@served
async def test_a_failure_of_a_finished_group_moves_to_the_run_that_retries_it(api, tmp_path):
    run, queue = await api.run("nightly"), (await api.call("POST", "/mailboxes", {"name": "q"}))["id"]
    for _ in range(2):
        gather = {"mailboxId": queue, "condition": "ALL_TERMINAL", "expectedMembers": 1, "parentScopeId": run}
        group = await api.call("POST", "/task-groups", gather)
        await api.call("POST", f"/task-groups/{group['groupId']}/tasks", {"taskKey": "k", "input": 7})
        await fail_next(api, run, queue)
        assert (await api.call("GET", f"/scopes/{group['scopeId']}"))["effective"] != "ACTIVE"
    await move(api, tmp_path, exported(api, api.space))
    (failed,) = (await api.call("GET", "/failed-tasks"))["tasks"]
    assert (failed["runName"], failed["label"], failed["retryable"]) == ("nightly", "7", True)


@served
async def test_a_failure_exported_without_its_input_cannot_be_retried(api, tmp_path):
    run, queue = await api.run(), (await api.call("POST", "/mailboxes", {"name": "q"}))["id"]
    await api.call("POST", "/tasks", {"scopeId": run, "mailboxId": queue, "taskKey": "k", "input": 7})
    await fail_next(api, run, queue)
    lines = exported(api, api.space)
    await move(api, tmp_path, [{name: line[name] for name in line.keys() - {"payload", "label"}} for line in lines])
    (failed,) = (await api.call("GET", "/failed-tasks"))["tasks"]
    assert (failed["error"], failed["retryable"]) == ("no", False)


@served
async def test_code_that_declares_an_earlier_value_still_runs(api, tmp_path):
    money = {"currency": "USD", "scale": 2}
    cases = [
        ("allowances", {"windowSeconds": 60}, "unitsLimit", [60, 90, 120]),
        ("permits", {}, "units", [1, 2, 3]),
        ("budgets", money, "limitMinor", ["5000", "7000", "9000"]),
        ("mailboxes", {}, "maxAttempts", [2, 3, 4]),
    ]
    for path, fixed, field, (original, *later) in cases:
        id_ = (await api.call("PUT", f"/{path}/by-name/a", fixed | {field: original}))["id"]
        for value in later:
            await api.call("PATCH", f"/{path}/{id_}", {field: value})
    await move(api, tmp_path, exported(api, api.space))
    for path, fixed, field, values in cases:
        for value in values:
            declared = await api.call("PUT", f"/{path}/by-name/a", fixed | {field: value, "acceptEarlier": True})
            assert (declared.status, declared[field]) == (200, values[-1])


@served
async def test_keys_holds_and_debt_are_left_behind_and_imported_spending_adds_up(api, tmp_path):
    run = await api.run()
    await api.call("POST", "/allowances", {"name": "tpm", "unitsLimit": 10, "windowSeconds": 3600})
    await api.call("POST", "/permits", {"name": "conns", "units": 2})
    await api.call("POST", "/budgets", {"name": "llm", "currency": "USD", "scale": 2, "limitMinor": "100"})
    needs = {
        "quotas": [{"name": "tpm", "units": 1, "key": "acme"}],
        "pools": [{"name": "conns", "units": 1, "key": "acme"}],
        "budgets": [{"name": "llm", "reserve": "0.1"}],
    }
    for _ in range(2):
        held = await api.call("POST", "/holds", {"scopeId": run, "requirements": needs, "model": "small"} | HOLDER)
    used = {"quotas": [{"name": "tpm", "units": 50}], "budgets": [{"name": "llm", "amount": "0.0004"}]}
    assert (await api.call("POST", f"/holds/{held['holdId']}/settle", {"token": held["token"]} | used)).status == 200
    await move(api, tmp_path, exported(api, api.space))

    for plural, name in (("allowances", "tpm"), ("permits", "conns")):
        assert [(row["name"], row.get("keys")) for row in (await api.call("GET", f"/{plural}"))[plural]] == [
            (name, None)
        ]
    (budget,) = (await api.call("GET", "/budgets"))["budgets"]
    assert (budget["spent"], budget["reserved"]) == ("0.0004", "0.00")
    (row,) = (await api.call("GET", "/spending"))["spending"]
    assert (row["name"], row["amount"]) == ("import-of-a-space", "0.0004")
