"""Finding a job that has ended, exporting it and forking it."""

import json

import pytest
from playwright.sync_api import expect

import runstate.testing
from tests.api.support.durable_job import DurableJob
from tests.console.screen import screen
from tests.console.swarm import empty_swarm


@pytest.fixture
def server():
    with runstate.testing.server() as started:
        yield started


@pytest.fixture
def swarm(server):
    return empty_swarm(server, run="service", queue="reports")


@pytest.fixture
def console(browser, server):
    with screen(browser, server.url) as shown:
        shown.sign_in(server.api_key)
        yield shown


def succeed(job, **result):
    job.settle("steps", format=1, keepMs=86_400_000)
    job.settle("complete", **result)


def test_ended_jobs_are_found_by_label_build_and_time(console, server, swarm):
    where = {"scopeId": swarm.runs["service"], "mailboxId": swarm.queues["reports"]}
    for label, build in (("Refund 17", "v1"), ("Refund 18", "v2"), ("Invoice 19", "v2")):
        server.advance(120)
        last = swarm.submit(label, "reports", "service")
        swarm.settle(swarm.do("POST", "/tasks/admit", where | {"holder": "w", "holderSession": "w", "build": build}))
    minute = swarm.do("GET", f"/tasks/{last}")["createdAt"][:16]
    console.open("queues", swarm.queues["reports"])
    for field, text, labels in (
        ("Label or key", "refund", ["Refund 18", "Refund 17"]),
        ("Build", "v2", ["Invoice 19", "Refund 18"]),
        ("Submitted after", minute, ["Invoice 19"]),
        ("Submitted before", minute, ["Refund 18", "Refund 17"]),
    ):
        console.main.get_by_label(field).fill(text)
        expect(console.main.locator(".tasks .key")).to_have_text(labels)
        console.main.get_by_label(field).fill("")


def test_export_saves_every_page_with_exact_numbers_and_the_order_of_keys(console, swarm):
    job = DurableJob(swarm.do).start()
    job.model(count=1_500)
    result = {"order": 2**63 - 1, "2025": {"_7": 1.0, "7": ',"3":'}, "2024": None}
    succeed(job, result={"payload": result})
    console.open("tasks", job.id)
    with console.page.expect_download() as download:
        console.button("Export").click()
    file = json.loads(download.value.path().read_text())
    first_page = swarm.do("GET", f"/tasks/{job.id}/export")
    assert first_page.pop("nextCursor")
    assert file == first_page | {"records": file["records"], "payloads": {}}
    assert json.dumps(result) in json.dumps(file)
    assert [record["number"] for record in file["records"]] == list(range(1, 1_501))


@pytest.mark.parametrize("place", ["result", "step", "sub-agent's input"])
def test_export_advises_the_command_for_a_job_with_a_stored_value(console, swarm, place):
    reference = {"$runstate.payload": {"sha256": "0" * 64, "bytes": 100_000}}
    job = DurableJob(swarm.do).start()
    job.step("read", {"stored": reference} if place == "step" else {"value": "1"})
    job.record("note", {"task": {"input": reference if place == "sub-agent's input" else 1}})
    succeed(job, result={"payload": reference if place == "result" else 1})
    console.open("tasks", job.id)
    console.button("Export").click()
    expect(console.dialog).to_contain_text(f"runstate export {job.id} job.json")


def test_a_fork_keeps_an_answer_only_on_request_and_marks_its_copies(console, swarm):
    job = DurableJob(swarm.do).start()
    wait = job.append("wait", name="approval")
    job.send("approval", True)
    job.append("outcome", ends=wait, receives=1)
    refund = job.step("refund", {"value": "40"})
    succeed(job)
    console.accepted.append("409")
    console.open("tasks", job.id, query=f"open={refund}")
    console.button("Fork from here…").click()
    console.dialog_button("Fork").click()
    expect(console.dialog).to_contain_text("wait 1 has received a message")
    console.dialog.get_by_label("Answers").select_option("keep")
    console.dialog_button("Fork").click()
    expect(console.main).to_contain_text("This is a fork of another job.")
    expect(console.main.locator(".calls tbody tr")).to_contain_text(["Copied from the original", "wait approval"])
    expect(console.main.locator(".calls")).not_to_contain_text("refund")
