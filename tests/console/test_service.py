"""A service with a run per request: long lists, filters, and runs whose events are far back or gone."""

from collections.abc import Iterator
from typing import Any

import pytest
from playwright.sync_api import Browser, expect

import runstate.testing
from chaos.harness.cluster import Cluster
from runstate._core.identity.keys import work_key
from runstate.testing import Server
from tests.console.screen import DESK, PHONE, Screen, screen
from tests.console.swarm import Swarm, empty_swarm

REQUESTS = 10_100  # more runs and events than the server examines for one page
PAGE = "https://shop.example/{}"


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with runstate.testing.server() as started:
        yield started


def post_all(swarm: Swarm, path: str, bodies: list[dict[str, Any]]) -> None:
    for start in range(0, len(bodies), 256):
        operations = [{"method": "POST", "path": path, "body": body} for body in bodies[start : start + 256]]
        assert all(one["status"] < 300 for one in swarm.do("POST", "/batch", {"operations": operations})["results"])


def serve(server: Server, swarm: Swarm, key: str, customer: str) -> None:
    """Create a request with a task with a readable key, a gather of one input, a claim and a charge."""
    body = {"parentId": swarm.runs["research"], "name": "request", "key": key, "tags": {"customer": customer}}
    swarm.runs[key] = run = swarm.do("POST", "/scopes", body)["id"]
    swarm.submit("plan", "fetch", key, label=None)
    planning = swarm.admit("planner-1", "fetch", key)
    body = {"mailboxId": swarm.queues["fetch"], "parentScopeId": run, "condition": "ALL_TERMINAL"}
    group = swarm.do("POST", "/task-groups", body)
    swarm.runs["gather"], url = group["scopeId"], PAGE.format(key)
    swarm.do("POST", f"/task-groups/{group['groupId']}/tasks", {"taskKey": work_key("fetch", [url]), "input": url})
    reading = swarm.admit("reader-1", "fetch", "gather")
    server.advance(600)
    swarm.settle(planning)
    swarm.settle(reading)
    swarm.do("POST", f"/claims/{key}/release", {"token": swarm.claim(key, "writer-1", key)["token"]})
    budget = f"/budgets/{swarm.budget}"
    held = swarm.do("POST", f"{budget}/reserve", {"scopeId": run, "holder": "reader-1", "amountMinor": "100"})
    swarm.do("POST", f"{budget}/settle", {"reservationId": held["reservationId"], "amount": "0.0004", "workKey": key})


@pytest.fixture(scope="module")
def swarm(server: Server) -> Swarm:
    """The request "old" has lost its events. Those of "busy" precede the creation of many other requests."""
    swarm = empty_swarm(server, run="research", queue="fetch")
    budget = {"name": "llm", "currency": "USD", "scale": 2, "limitMinor": "900"}
    swarm.budget = swarm.do("POST", "/budgets", budget)["id"]
    serve(server, swarm, "old", "acme")
    server.advance("8d")
    serve(server, swarm, "busy", "hooli")
    for key in ("old", "busy"):
        swarm.do("POST", f"/scopes/{swarm.runs[key]}/complete")
    child = {"parentId": swarm.runs["research"], "name": "request"}
    post_all(swarm, "/scopes", [child | {"key": f"req-{number}"} for number in range(REQUESTS)])
    quota = {"unitsLimit": 1, "windowSeconds": 60}
    post_all(swarm, "/allowances", [quota | {"name": f"quota-{number}"} for number in range(12)])
    return swarm


@pytest.fixture(scope="module")
def console(browser: Browser, server: Server, swarm: Swarm) -> Iterator[Screen]:
    with screen(browser, server.url) as shown:
        shown.sign_in(server.api_key)
        yield shown


def test_runs_are_paged_filtered_and_searched_beyond_empty_pages(console: Screen) -> None:
    console.open("runs")
    rows, page = console.main.locator("tbody tr"), console.page
    expect(rows.first).to_contain_text(f"req-{REQUESTS - 1}")
    console.button("Older").click()
    expect(rows.first).to_contain_text(f"req-{REQUESTS - 51}")
    page.get_by_label("State").select_option("COMPLETED")
    expect(rows).to_contain_text(["busycustomer=hooli researchcompleted", "old"])
    expect(rows).to_have_count(2)  # without the runs of their gathers
    assert page.url.endswith("#/runs?state=COMPLETED")
    page.get_by_role("link", name="customer=acme").click()
    expect(rows).to_have_count(1)
    expect(page.get_by_label("Tag")).to_have_value("customer=acme")
    expect(page.get_by_label("State")).to_have_value("")

    scans: list[str] = []
    page.on("request", lambda request: scans.append(request.url) if "/scopes?" in request.url else None)
    for label in ("Live", "Paused"):  # resuming refreshes the view
        console.button(label).click()
    expect(console.button("Live")).to_be_visible()
    assert not scans

    page.get_by_label("Started after").fill("2999-01-01T00:00")
    expect(console.main).to_contain_text("No matching runs.")
    page.get_by_label("Tag").fill("customer")
    expect(console.main).to_contain_text("write a tag as name=value")
    page.keyboard.press("Control+k")
    page.keyboard.type("old")
    console.dialog.get_by_role("link", name="request old").click()
    expect(console.heading).to_have_text("request old completed")


def test_a_request_shows_its_jobs_timeline_and_spending_at_any_age(console: Screen, swarm: Swarm) -> None:
    console.open("runs", swarm.runs["research"])
    expect(console.button("writer-1: claim busy")).to_be_attached()  # not on the first page of events
    for key in ("busy", "old"):
        console.open("runs", swarm.runs[key])
        expect(console.main.locator(".tasks .key")).to_have_text([PAGE.format(key), "plan"])
        expect(console.main.locator(".lane .seg")).to_contain_text(["plan", PAGE.format(key)])
        expect(console.main).to_contain_text("Spent 0.0004 USD.")
        assert ("no longer retained" in console.main.inner_text()) == (key == "old")
    expect(console.main.get_by_role("treeitem").nth(1)).to_contain_text(f"req-{REQUESTS - 1}")
    console.page.get_by_label("State", exact=True).select_option("FAILED")
    expect(console.main).to_contain_text("No matching jobs.")
    console.page.set_viewport_size(PHONE)
    assert console.overflow() <= 0
    console.page.set_viewport_size(DESK)
    console.page.get_by_role("link", name="All child runs of research").click()
    expect(console.main).to_contain_text("Child runs of research")


def test_capacity_and_spending_are_paged_filtered_and_grouped(console: Screen) -> None:
    console.open("capacity")
    console.button("Next").click()
    expect(console.main).to_contain_text("11 to 12 of 12")
    console.main.get_by_label("Search").fill("quota-7")
    expect(console.main.locator(".cap b")).to_have_text(["quota-7"])
    console.open("spending", query="find=busy")
    rows = console.main.locator("tbody tr")
    expect(rows).to_have_text(["research / request busyllm0.0004 USD1––"])
    console.main.get_by_label("Search").fill("")
    console.page.get_by_label("Group by").select_option("tag")
    console.page.get_by_label("Tag name").fill("customer")
    expect(rows).to_contain_text(["acmellm0.0004 USD", "hoolillm0.0004 USD"])


def test_the_storage_alert_leads_to_the_largest_consumers(browser: Browser, cluster: Cluster) -> None:
    space, node = cluster.space("full"), cluster.nodes[0]
    run, queue = space.do(node, "PUT", "/runs/research", {}), space.do(node, "POST", "/mailboxes", {"name": "fetch"})
    tasks = [{"taskKey": str(number)} for number in range(20)]
    space.do(node, "POST", "/tasks/submit-many", {"scopeId": run["id"], "mailboxId": queue["id"], "tasks": tasks})
    assert node.operator_call("PATCH", f"/spaces/{space.id}", {"settings": {"maxRecords": 20}}).status == 200
    with screen(browser, node.url) as console:
        console.sign_in(space.key)
        console.page.get_by_role("link", name="The space is full").click()
        expect(console.heading).to_have_text("Storage")
        expect(console.main).to_contain_text("The unfinished jobs of queue 'fetch' in run 'research'20")
        expect(console.main).to_contain_text("Add workers")
        expect(console.main).to_contain_text("Ended runs are kept for 7 days.")
