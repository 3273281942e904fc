"""Finding and retrying failed jobs. Each test has its own in-memory server."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, expect

import runstate.testing
from runstate._core.identity.keys import work_key
from runstate.testing import Server
from tests.api.support.durable_job import DurableJob
from tests.console.screen import PHONE, Screen, screen
from tests.console.swarm import HOSTILE, Swarm, empty_swarm

PAGE = "https://shop.example/catalogue/fasteners/page-{}"
ERROR = "KeyError: 'price'"


@pytest.fixture
def server() -> Iterator[Server]:
    with runstate.testing.server() as started:
        yield started


@pytest.fixture
def swarm(server: Server) -> Swarm:
    return empty_swarm(server, run="nightly", queue="crawl")


@pytest.fixture
def console(browser: Browser, server: Server) -> Iterator[Screen]:
    """Not signed in, so that the first page has the test's data."""
    with screen(browser, server.url) as shown:
        yield shown


def test_a_failed_job_is_found_read_and_retried(console: Screen, server: Server, swarm: Swarm) -> None:
    value = {"url": PAGE.format(17), "id": 2**63 - 1, "note": HOSTILE}
    failed = swarm.fail(value, "crawl", "nightly", f"ValueError: {HOSTILE}", traceback=f"line 9, in crawl\n{HOSTILE}")
    console.sign_in(server.api_key)
    row = console.main.locator(f".failed [data-key={failed}]")
    for text in ("shop.example", "crawl", "nightly", f"ValueError: {HOSTILE}"):
        expect(row).to_contain_text(text)
    expect(console.main).not_to_contain_text(work_key("crawl", [value]), use_inner_text=True)
    row.locator(".key").click()
    for text in ('"id": 9223372036854775807', f"Error: ValueError: {HOSTILE}", f"line 9, in crawl {HOSTILE}"):
        expect(console.main).to_contain_text(text)
    console.button("Retry…").click()
    expect(console.dialog).to_contain_text(HOSTILE)
    expect(console.page.locator("main img, dialog img")).to_have_count(0)
    console.dialog.get_by_role("button", name="Retry").click()
    expect(console.main).to_contain_text("Retried as generation 2: pending.")
    expect(console.button("Retry…")).to_have_count(0)
    console.page.get_by_role("link", name="generation 2").click()
    expect(console.main).to_contain_text("This is generation 2, a retry of an earlier job.")
    assert swarm.do("GET", f"/tasks/{failed}")["retriedAs"] in console.page.url


def test_retry_all_follows_the_cursor_and_says_why_it_skips(console: Screen, server: Server, swarm: Swarm) -> None:
    for name in ("stopped", "other"):
        swarm.runs[name] = swarm.do("PUT", f"/runs/{name}", {})["id"]
        swarm.fail(PAGE.format(name), "crawl", name, ERROR)
    swarm.do("POST", f"/scopes/{swarm.runs['stopped']}/cancel")
    for number in range(105):
        swarm.fail(PAGE.format(number), "crawl", "nightly", ERROR)
    console.sign_in(server.api_key)
    console.open("runs", swarm.runs["other"])
    console.button("Retry all…").click()
    console.dialog.get_by_role("button", name="Retry all").click()
    console.expect_toast("1 job retried.")

    console.open("queues", swarm.queues["crawl"])
    expect(console.main).to_contain_text("Showing 10 of 106.")
    console.button("Show more").click()
    expect(console.main).to_contain_text("Showing 50 of 106.")
    console.button("Retry all…").click()
    expect(console.dialog).to_contain_text("Retry 105 failed jobs in queue crawl?")
    console.dialog.get_by_role("button", name="Retry all").click()
    console.expect_toast("105 jobs retried; 1 skipped: “run 'stopped' is CANCELLED")
    expect(console.main).to_contain_text("Cannot be retried: run 'stopped' is CANCELLED")
    expect(console.button("Retry")).to_have_count(0)
    assert swarm.do("GET", f"/mailboxes/{swarm.queues['crawl']}")["ready"] == 106


def test_a_job_that_its_gather_cancelled_says_which_job_to_retry(console: Screen, server: Server, swarm: Swarm) -> None:
    where = {"mailboxId": swarm.queues["crawl"], "parentScopeId": swarm.runs["nightly"]}
    group = swarm.do("POST", "/task-groups", where | {"condition": "N_ACCEPTED", "threshold": 2, "expectedMembers": 2})
    _, cancelled = (swarm.do("POST", f"/task-groups/{group['groupId']}/tasks", {"taskKey": key}) for key in "ab")
    swarm.runs["gather"] = group["scopeId"]
    swarm.settle(swarm.admit("crawler-1", "crawl", "gather"), "nack", retry=False, error=ERROR)
    console.sign_in(server.api_key)
    console.open("tasks", cancelled["taskId"])
    expect(console.main).to_contain_text(
        "Its gather ended before it did. If the gather has a name and failed, retrying"
    )
    expect(console.button("Retry…")).to_have_count(0)


def test_long_labels_errors_and_run_ids_stay_in_their_columns(console: Screen, server: Server, swarm: Swarm) -> None:
    swarm.runs["child"] = swarm.do("POST", "/scopes", {"parentId": swarm.runs["nightly"]})["id"]
    failed = swarm.fail("u" * 5000, "crawl", "child", "e" * 900, traceback="t" * 900)
    beyond = """() => Math.max(0, ...[...document.querySelectorAll("main table, .tw > *")].map(
        (one) => one.getBoundingClientRect().right - one.parentElement.getBoundingClientRect().right))"""
    console.sign_in(server.api_key)
    for path in ([""], ["runs", swarm.runs["nightly"]], ["queues"], ["tasks", failed], ["events"]):
        console.open(*path)
        for width in (PHONE["width"], 740, 970, 1360):
            console.page.set_viewport_size({"width": width, "height": 800})
            assert console.overflow() <= 0, (path, width)
            assert console.page.evaluate(beyond) < 1, (path, width)


def test_a_run_that_only_used_once_shows_its_keys(console: Screen, server: Server, swarm: Swarm) -> None:
    server.client(run="nightly").once(lambda company: company, name="research")("acme")
    console.sign_in(server.api_key)
    expect(console.main.locator(f"[data-key={swarm.runs['nightly']}]")).to_contain_text("1 once key")
    console.open("runs", swarm.runs["nightly"])
    expect(console.page.get_by_role("tabpanel")).to_contain_text("All callers receive the stored result.")


def test_retry_all_leaves_sub_agents_out_unless_they_are_chosen(console, server, swarm):
    lead = DurableJob(swarm.do).start()
    flight = DurableJob(swarm.do, "flight", parentId=lead.id).start()
    flight.fail()
    swarm.do("POST", f"/tasks/{flight.id}/receive-failure", {})
    lead.fail()
    console.sign_in(server.api_key)
    toasts = {None: "1 job retried; 1 left out that a lead may have replaced.", "retry": "1 job retried."}
    for choice, toast in toasts.items():
        console.button("Retry all…").click()
        expect(console.dialog).to_contain_text("A lead has received the failure of 1 job")
        if choice:
            console.dialog.get_by_label("Sub-agents").select_option(choice)
        console.dialog.get_by_role("button", name="Retry all").click()
        console.expect_toast(toast)
