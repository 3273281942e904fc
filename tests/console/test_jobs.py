"""Partitions, schedules, paused and cancelled jobs, named groups and application events."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, expect

import runstate.testing
from runstate.testing import Server
from tests.console.screen import PHONE, Screen, screen
from tests.console.swarm import HOSTILE, Swarm, empty_swarm

DAY_MS = 86_400_000


@pytest.fixture
def server() -> Iterator[Server]:
    with runstate.testing.server() as started:
        yield started


@pytest.fixture
def swarm(server: Server) -> Swarm:
    return empty_swarm(server, run="service", queue="reports")


@pytest.fixture
def console(browser: Browser, server: Server, swarm: Swarm) -> Iterator[Screen]:
    with screen(browser, server.url) as shown:
        shown.sign_in(server.api_key)
        yield shown


def test_a_queue_shows_its_partitions_and_schedules(console: Screen, server: Server, swarm: Swarm) -> None:
    swarm.queues["digest"] = queue = swarm.do("POST", "/mailboxes", {"name": "digest", "backlogLimit": 5})["id"]
    for number, partition in enumerate([HOSTILE] * 3 + ["x" * 256]):
        swarm.submit(f"job-{number}", "digest", "service", partition=partition, perPartition=1)
    where = {"scopeId": swarm.runs["service"], "mailboxId": queue}
    for name, seconds in (("slow", 60), ("crowded", 90), (HOSTILE, 9_000)):
        swarm.do("POST", "/schedules", where | {"name": name, "everySeconds": seconds})
    for _ in range(2):
        server.advance(61)
    swarm.admit("worker-1", "digest", "service")
    console.open("queues", queue)
    expect(console.main.locator(".partitions tbody tr:first-child td")).to_have_text(
        [HOSTILE, "service", "2", "1", "1"]
    )
    expect(console.main).to_contain_text("2held back by a partition")
    schedules = console.main.locator(".schedules tr")
    expect(schedules.filter(has_text=HOSTILE)).to_contain_text("every 2 h 30 min 2 h 2")
    expect(schedules.filter(has_text="slow")).to_contain_text("skipped until the last job ends")
    expect(schedules.filter(has_text="crowded")).to_contain_text("the backlog is full")
    console.page.set_viewport_size(PHONE)
    assert console.overflow() <= 0
    console.open("events", query="kind=timer")
    expect(console.main).to_contain_text("timer.skipped slow its last job is unfinished")
    expect(console.main).to_contain_text("timer.delayed crowded the backlog is full")


def test_a_paused_job_is_woken_cancelled_and_retried(console: Screen, swarm: Swarm) -> None:
    task = swarm.submit("approval", "reports", "service", partition="acme")
    for delay_ms in (0, 3 * DAY_MS):
        swarm.settle(swarm.admit("worker-1", "reports", "service"), "postpone", delayMs=delay_ms)
    console.open("runs", swarm.runs["service"])
    expect(console.main.locator(".lane .postponed")).to_have_count(2)
    console.open("tasks", task)
    expect(console.heading).to_have_text("Job approval paused")
    expect(console.main.locator(".facts")).to_contain_text("Partitionacme")
    console.button("Wake…").click()
    console.dialog_button("Wake job").click()
    console.expect_toast("Job approval is ready.")
    expect(console.main).to_contain_text("Waiting to run again:")
    console.heading.hover()  # a list under the pointer would keep its order
    swarm.admit("worker-2", "reports", "service")
    expect(console.main.locator(".entry")).to_contain_text(
        ["Attempt 1worker-2 running", "then wokenPaused 2 times, last for 3 days. This used no attempt."]
    )
    console.button("Cancel job…").click()
    console.dialog_button("Cancel job").click()
    console.button("Retry…").click()
    console.dialog_button("Retry").click()
    console.expect_toast("Retrying approval as generation 2.")


def test_a_job_that_has_lost_events_says_so(console: Screen, server: Server, swarm: Swarm) -> None:
    task = swarm.submit("approval", "reports", "service")
    swarm.settle(swarm.admit("worker-1", "reports", "service"), "postpone", delayMs=0)
    server.advance("8d")
    swarm.admit("worker-2", "reports", "service")
    for view, id_, noun in (("tasks", task, "job"), ("runs", swarm.runs["service"], "run")):
        console.open(view, id_)
        expect(console.main.locator(".note", has_text="This timeline is incomplete")).to_contain_text(f"of this {noun}")
    console.open("tasks", swarm.submit("recent", "reports", "service"))
    expect(console.heading).to_contain_text("recent")
    expect(console.main).not_to_contain_text("incomplete")


def test_application_events_are_marked_and_inert(console: Screen, swarm: Swarm) -> None:
    task, work = swarm.submit("report", "reports", "service"), swarm.admit("worker-1", "reports", "service")
    body = {"scopeId": swarm.runs["service"], "messageId": work["messageId"], "token": work["token"]}
    body["payload"] = {"id": 2**63 - 1, "error": f"{HOSTILE}\n\n\u2028"}
    console.open("events", query="kind=app")
    for type_ in ("error", "constructor"):  # these arrive on the stream
        swarm.do("POST", "/events", body | {"type": type_})
    rows = console.main.locator(".ev > div")
    expect(rows).to_contain_text(["app constructor", "app error"])
    expect(rows.first).to_contain_text('{"id":9223372036854775807,"error":"<img')
    expect(rows).to_have_count(2)

    swarm.do(
        "POST", "/batch", {"operations": [{"method": "POST", "path": "/events", "body": body | {"type": "step"}}] * 201}
    )
    console.open("tasks", task)
    expect(console.main).to_contain_text("Latest eventapp step")
    expect(console.main).to_contain_text('"error": "<img')
    expect(console.main.locator(".entry")).to_contain_text(["worker-1 running"])  # not displaced by the steps


def test_a_named_group_is_shown_by_its_name(console: Screen, swarm: Swarm) -> None:
    body = {"mailboxId": swarm.queues["reports"], "parentScopeId": swarm.runs["service"], "condition": "ALL_TERMINAL"}
    group = swarm.do("POST", "/task-groups", body | {"name": "notes"})
    swarm.do("POST", f"/task-groups/{group['groupId']}/tasks", {"taskKey": "first"})
    console.open("runs", swarm.runs["service"], query="tab=meeting")
    expect(console.main.locator("#panel")).to_contain_text("notesGroup")
