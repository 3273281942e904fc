"""A job's failures are logged, and its history's content can be read."""

import logging
import secrets
from contextlib import nullcontext, suppress

import httpx2
import pytest

import runstate
import runstate.testing
from chaos.harness.waiting import HANG_SECONDS
from runstate import AuthError, ConfigError, RetryLater, Runstate, StepContent, ToolCall, areceive, areceive_any, step
from runstate._core.runtime.loop import run_sync
from runstate.durable.history import content
from tests.api.support.durable_job import encode_body
from tests.sdk.durable.scene import opening, wait_for
from tests.sdk.support.fixtures import cases
from tests.sdk.support.workers import serving


@step
async def lookup(order, depot="north", notes=None):
    if order == "lost":
        raise LookupError("no such order\n\x1b[2J")
    return {"order": order}


def contents(job):
    return [each.content for each in job.steps(content=True)]


def test_each_failure_is_logged_once_although_it_is_replayed(scene, caplog):
    async def program():
        with pytest.raises(LookupError):
            await lookup("lost")
        with pytest.raises(httpx2.HTTPStatusError):
            await scene.ask("draft", down=True)
        await scene.act("apologize")
        return await areceive("ok")

    assert scene.restart(program, approve=True) is True
    assert [each.message for each in caplog.records if each.levelno >= logging.WARNING] == [
        f"job {scene.job.id}: step 'lookup' (record 1) failed: LookupError: no such order\\n\\x1b[2J",
        f"job {scene.job.id}: the call of model 'gpt-4o' (record 3) failed: status 503",
    ]


def test_a_step_that_meets_a_stopped_run_is_no_warning(scene, caplog):
    @step(name="delegate")
    async def delegate():
        raise runstate.ScopeCancelledError

    async def program():
        with suppress(runstate.StoppedError):
            await delegate()

    with caplog.at_level(logging.INFO, "runstate"):
        scene.run(program)
    assert [each.levelno for each in caplog.records if "step 'delegate'" in each.message] == [logging.INFO]


def test_a_pause_of_a_framework_is_no_warning(scene, caplog):
    approval_required = type("ApprovalRequired", (Exception,), {"__module__": "pydantic_ai.exceptions"})

    @step(name="refund")
    async def refund():
        raise approval_required

    async def program():
        with suppress(Exception):
            await refund()

    with caplog.at_level(logging.INFO, "runstate"):
        scene.run(program)
    assert [each.levelno for each in caplog.records if "step 'refund'" in each.message] == [logging.INFO]


def test_a_kept_history_shows_replies_arguments_results_errors_and_messages(scene):
    long = secrets.token_hex(100_000)  # several parts

    async def program():
        await scene.chat(opening("draft", "ticket"), "act")
        await lookup(long, notes={"tags": ("a", 2)})
        with pytest.raises(LookupError):
            await lookup("lost", depot="north")
        await step(scene._act, key=lambda note: note[:4])("keyed by its start")
        await areceive("never", timeout=0)
        return await areceive_any(["ok", "no"])

    scene.restart(program, approve=True, keep_history="1d")
    assert contents(scene.job) == [
        StepContent(text="draft-1", tool_calls=(ToolCall("act", '{"note": "draft-1"}'),)),
        StepContent(arguments=f'order="{long[:99]}…, notes={{"tags":["a",2]}}', result={"order": long}),
        StepContent(arguments='order="lost"', error="LookupError: no such order\n\x1b[2J"),
        StepContent(arguments='key="keye"', result="did keyed by its start"),
        StepContent(),
        StepContent(topic="ok", result=True),
    ]
    assert {each.content for each in scene.job.steps()} == {None}


def test_by_default_no_argument_is_recorded_and_success_deletes_the_content(scene, caplog, monkeypatch):
    async def program():
        await lookup("17")
        await areceive("ok")

    monkeypatch.setattr("runstate._core.runtime.reporting._reported", set())
    scene.start(program)
    scene.pause()
    assert contents(scene.job) == [StepContent(result={"order": "17"}), StepContent()]
    scene.job.send("ok", True)
    scene.finish()
    assert contents(scene.job) == [None, None]
    assert "set or raise their queue's keep_history" in caplog.text


@pytest.mark.parametrize(("before", "after", "expected"), [(None, "1d", [7]), ("1d", None, [])])
def test_the_last_deploy_decides_even_if_it_only_replays(client, name, before, after, expected):
    seven, deployed = step(lambda: 7, name="seven"), []

    def handle(_):
        seven()
        if not deployed:
            raise RetryLater("1h")

    old = client.queue(name, handle, durable=True, keep_history=before)
    job = old.send("ticket")
    with serving(client, queues=[old]):
        wait_for(lambda: job.status().state == "delayed")
    deployed.append(client.queue(name, handle, durable=True, keep_history=after))
    job.wake()
    with serving(client, queues=deployed):
        job.result(HANG_SECONDS)
    assert [each.result for each in contents(job) if each] == expected


@pytest.mark.parametrize(
    ("permissions", "is_allowed"), [("work,read", False), ("read", False), ("read,content", True), ("read,admin", True)]
)
def test_content_needs_its_permission_or_admin(scene, permissions, is_allowed):
    scene.run(lambda: scene.act("refund"), keep_history="1d")
    space = scene.client._space
    key = run_sync(space.request("POST", "/keys", {"permissions": permissions.split(",")})).body["key"]
    endpoints = space.session.config.endpoints
    with Runstate(endpoints=endpoints, api_key=key, space_id=space.id, run=scene.name) as other:
        job = other.queue(scene.name).job(scene.job.id)
        assert len(job.steps()) == 1
        with nullcontext() if is_allowed else pytest.raises(AuthError, match=r"key create --permissions \S*content"):
            assert contents(job)[0].result == "did refund"


def test_keep_history_needs_a_durable_queue_and_at_most_a_year(client):
    with pytest.raises(ConfigError, match="keep_history: has no effect without durable=True"):
        client.queue("tickets", print, keep_history="1d")
    with pytest.raises(ConfigError, match="keep_history: must be at most 365 days"):
        client.queue("tickets", print, durable=True, keep_history="366d")


def rows(case):
    start = {"number": 1, "kind": case["kind"], "failed": case.get("failed"), "body": encode_body(case["body"])}
    outcome = {"number": 2, "kind": "outcome", "ends": 1, "body": encode_body(case.get("outcome"))}
    return [start, outcome] if case.get("outcome") else [start]


@pytest.mark.parametrize("case", cases("content", "records"), ids=lambda case: case["name"])
def test_a_record_of_either_sdk_shows_its_content(case):
    assert content.read_contents(rows(case), []) == {1: case["content"]}


def test_decompression_is_limited_for_each_record_and_for_all(monkeypatch):
    def omitted(*sizes):
        bodies = [encode_body({"status": 200, "content": "x" * size}) for size in sizes]
        found = content.read_contents([{"number": n, "kind": "model", "body": one} for n, one in enumerate(bodies)], [])
        return [found[number].get("omitted") for number in range(len(sizes))]

    assert omitted(10, 16 << 20) == [None, "it is larger than 16 MiB"]
    monkeypatch.setattr(content, "TOTAL_BYTES_MAX", 2 << 20)
    assert omitted(10, 1 << 20, 1 << 20) == [*["with the later records, it is larger than 2 MiB"] * 2, None]
