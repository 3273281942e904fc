"""The stream on a job's page. This uses the in-memory server."""

import json

from playwright.sync_api import expect

import runstate.testing
from tests.api.support.durable_job import DurableJob
from tests.console.screen import PHONE, screen
from tests.console.swarm import HOSTILE, empty_swarm
from tests.console.test_history import console as console
from tests.console.test_history import job as job
from tests.console.test_history import server as server


def texts(console):
    return console.main.locator(".stream dd")


def heading(console):
    return console.main.get_by_role("heading", name="Stream")


def test_text_arrives_as_plain_text_and_a_repeated_call_disappears(console, job):
    job.write({"key": "status", "kind": "text", "name": HOSTILE, "text": HOSTILE})
    console.open("tasks", job.id)
    expect(texts(console)).to_have_text([HOSTILE])
    job.write({"key": "a", "text": "A cut"})
    job.write({"key": "a", "text": " answer"})
    expect(texts(console)).to_have_text([HOSTILE, "A cut answer"])
    job.write({"key": "a", "reset": True}, {"key": "b", "text": "The whole answer"})
    child = DurableJob(job.do, "readers", parentId=job.id).start()
    child.write({"key": "a", "text": "Notes"})
    expect(texts(console)).to_have_text([HOSTILE, "The whole answer", "Notes"])
    expect(console.main.locator(".stream dt")).to_have_text([HOSTILE, "model", "model in readers"])
    console.main.locator(".stream").get_by_role("link", name="readers").click()
    expect(texts(console)).to_have_text(["Notes"])


def test_reasoning_and_tools_are_shown_with_their_titles(console, job):
    job.write(
        {"key": "a.1", "kind": "reasoning", "text": "Hm"},
        {"key": "a.2", "kind": "tool", "name": "refund", "text": json.dumps({"id": "c", "arguments": HOSTILE})},
        {"key": "a.3", "kind": "tool-result", "name": "refund", "text": '{"id":"c","result":"ok","shortened":true}'},
    )
    console.open("tasks", job.id)
    expect(texts(console)).to_have_text(["Hm", HOSTILE, "ok…"])
    expect(console.main.locator(".stream dt")).to_have_text(["reasoning", "call of refund", "result of refund"])


def test_a_tool_s_part_that_is_not_json_is_shown_as_text(console, job):
    job.write({"key": "a.1", "kind": "tool", "name": "refund", "text": "by hand"})
    console.open("tasks", job.id)
    expect(texts(console)).to_have_text(["by hand"])


def test_a_job_whose_handler_waits_for_a_limit_says_so(console, job):
    quota = job.do("POST", "/allowances", {"name": "openai/rpm", "unitsLimit": 1, "windowSeconds": 3600})
    run_id = job.do("PUT", "/runs/support", {})["id"]
    waiting = {"scopeId": run_id, "holder": "worker-1", "units": 1, "ttlSeconds": 3600, "taskId": job.id}
    for _ in range(2):
        job.do("POST", f"/allowances/{quota['id']}/wait", waiting)
    console.open("tasks", job.id)
    expect(console.main).to_contain_text("Limited: Its handler waits for the quota 'openai/rpm'")


def test_a_long_stream_shows_its_end_and_says_what_is_left_out(console, job):
    job.write(*({"key": str(number), "text": "short"} for number in range(60)))
    for _ in range(5):
        job.write({"key": "long", "text": "x" * 60_000})
    job.write({"key": "long", "text": "the end"})
    console.page.set_viewport_size(PHONE)
    console.open("tasks", job.id)
    expect(texts(console).last).to_contain_text("the end")
    expect(console.main).to_contain_text("the last 50 of 61 parts")
    expect(console.main).to_contain_text("without its first 280 007 characters")
    assert console.overflow() == 0


def test_a_stream_that_lacks_text_says_so(console, job):
    job.model()  # by a worker that did not stream
    job.write({"key": "a", "text": "The rest"})
    console.open("tasks", job.id)
    expect(console.main).to_contain_text("Some text is missing from this stream.")


def test_a_job_without_a_stream_shows_nothing(browser):
    with runstate.testing.server() as server, screen(browser, server.url) as console:
        job = DurableJob(empty_swarm(server, run="service", queue="reports").do).start()
        requested = []
        console.page.on("request", lambda request: requested.append(request.url))
        console.sign_in(server.api_key)
        console.open("tasks", job.id)
        expect(heading(console)).to_have_count(0)
        job.settle("complete")
        console.page.reload()
        expect(console.heading).to_contain_text("succeeded")
        expect(heading(console)).to_have_count(0)
        assert any(url.endswith("/streams/read") for url in requested)
