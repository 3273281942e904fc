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


def test_export_saves_every_page_with_exact_numbers(console, swarm):
    job = DurableJob(swarm.do).start()
    job.model(count=1_500)
    succeed(job, result={"payload": {"order": 2**63 - 1}})
    console.open("tasks", job.id)
    with console.page.expect_download() as download:
        console.button("Export").click()
    file = json.loads(download.value.path().read_text())
    first_page = swarm.do("GET", f"/tasks/{job.id}/export")
    assert first_page.pop("nextCursor")
    assert file == first_page | {"records": file["records"]}
    assert [record["number"] for record in file["records"]] == list(range(1, 1_501))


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
