"""Submitting, admitting and completing many tasks over HTTP, and watching for their results."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from runstate_statemachine import machine
from runstate_statemachine.core import context
from runstate_statemachine.schema.types import PAYLOAD_BYTES_MAX
from tests.api.support.mailbox import ME, Box
from tests.api.support.server import Api, served


@served
async def test_the_tasks_of_a_group_take_three_operations_and_one_watch(api: Api) -> None:
    box = await Box.made(api)
    made = {"mailboxId": box.mailbox, "parentScopeId": box.run, "condition": "ALL_TERMINAL", "expectedMembers": 32}
    group = await api.call("POST", "/task-groups", made)
    cursor = (await api.call("GET", "/watch?waitSeconds=0"))["nextCursor"]
    index = api.replica.machine.index

    tasks = [{"taskKey": f"t{number}", "input": number} for number in range(32)]
    submitted = await api.call("POST", f"/task-groups/{group['groupId']}/tasks/submit-many", {"tasks": tasks})
    admitted = (await box.admit_many(64))["tasks"]
    results = [
        {"messageId": task["messageId"], "token": task["token"], "result": {"payload": task["payload"] * 2}}
        for task in admitted
    ]
    completed = await api.call("POST", "/messages/complete-many", {"messages": results})

    ids = [task["taskId"] for task in submitted["tasks"]]
    assert (submitted.status, api.replica.machine.index) == (200, index + 3)
    assert [(one["taskId"], one["state"]) for one in completed["messages"]] == [(id_, "SUCCEEDED") for id_ in ids]
    assert (await api.call("GET", f"/task-groups/{group['groupId']}"))["outcome"] == "SUCCEEDED"
    events = (await api.call("GET", f"/watch?cursor={cursor}&types=task.succeeded&includeTasks=true"))["events"]
    assert [event["task"]["outcome"] for event in events] == list(range(0, 64, 2))
    listed = await api.call("GET", f"/tasks?scopeId={group['scopeId']}")
    assert [event["task"] for event in events] == listed["tasks"]


@served
async def test_node_proposes_an_admission_again_if_its_entry_was_busy(api: Api, monkeypatch) -> None:
    monkeypatch.setattr(machine, "BUSY_WORK", 1)
    monkeypatch.setattr(context, "BUSY_SEARCH_MAX", 0)
    box = await Box.made(api)
    await api.call("POST", f"/mailboxes/{box.mailbox}/messages", {"scopeId": box.run, "payload": "to pass over"})
    tasks = [{"taskKey": key} for key in "abcd"]
    await api.call("POST", "/tasks/submit-many", {"scopeId": box.run, "mailboxId": box.mailbox, "tasks": tasks})
    replies = await asyncio.gather(*[box.admit_many(1) for _ in tasks])
    assert sorted(reply["tasks"][0]["taskKey"] for reply in replies) == list("abcd")


@served
async def test_nested_inputs_are_compacted_and_null_fields_are_absent(api: Api) -> None:
    box = await Box.made(api)
    tasks = rb'[{"taskKey": "a", "input": { "k" : ["\u00fc", 1e999] }, "priority": null}, {"taskKey": "b"}]'
    body = b'{"scopeId": "%b", "mailboxId": "%b", "tasks": %b}' % (box.run.encode(), box.mailbox.encode(), tasks)
    assert (await api.call("POST", "/tasks/submit-many", body)).status == 200
    admitted = await box.admit_many(2)
    assert '"payload":{"k":["ü",1e999]}'.encode() in admitted.content
    assert admitted["tasks"][1]["payload"] is None


@pytest.mark.parametrize(
    ("second", "message"),
    [
        ({"taskKey": "b", "input": "x" * PAYLOAD_BYTES_MAX}, "tasks[1].input: exceeds 65536 bytes as compact UTF-8"),
        ({"input": 1}, "tasks[1].taskKey: required"),
        ({"taskKey": "b", "colour": 1}, "tasks[1].colour: unknown field"),
        ({"taskKey": "b", "priority": "high"}, "tasks[1].priority: must be an integer from -1000000 to 1000000"),
    ],
)
@served
async def test_an_invalid_task_is_named_and_rejects_the_request(api: Api, second: Any, message: str) -> None:
    box = await Box.made(api)
    assert (await box.submit_many([{"taskKey": "a"}, second])).error["message"] == message
    assert box.written("tasks.submit-many") == 0


@pytest.mark.parametrize("count", [0, 257])
@served
async def test_the_number_of_tasks_is_limited(api: Api, count: int) -> None:
    box = await Box.made(api)
    reply = await box.submit_many([{"taskKey": f"t{number}"} for number in range(count)])
    assert reply.error["message"].startswith("tasks: must be a list of 1 to 256 items")


@served
async def test_an_oversized_result_is_named(api: Api) -> None:
    messages = [{"messageId": "msg_1", "token": "t", "result": {"payload": "x" * size}} for size in (1, 70_000)]
    reply = await api.call("POST", "/messages/complete-many", {"messages": messages})
    assert reply.error["message"] == "messages[1].result.payload: exceeds 65536 bytes as compact UTF-8"


@served
async def test_a_batch_can_complete_and_admit(api: Api) -> None:
    box = await Box.made(api)
    await box.submit_many([{"taskKey": key} for key in "abcd"])
    first = [{"messageId": task["messageId"], "token": task["token"]} for task in (await box.admit_many(2))["tasks"]]
    admit = {"scopeId": box.run, "mailboxId": box.mailbox, **ME, "maxTasks": 8}
    operations = [
        {"method": "POST", "path": "/messages/complete-many", "body": {"messages": first}},
        {"method": "POST", "path": "/tasks/admit-many", "body": admit, "idempotencyKey": "k"},
    ]
    completed, admitted = (await api.call("POST", "/batch", {"operations": operations}))["results"]
    assert [one["state"] for one in completed["body"]["messages"]] == ["SUCCEEDED"] * 2
    assert [task["taskKey"] for task in admitted["body"]["tasks"]] == ["c", "d"]
    assert completed["index"] == admitted["index"]
