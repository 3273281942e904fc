"""A job's family, and the jobs that wait for a message. This uses the in-memory server."""

import pytest
from playwright.sync_api import expect

import runstate.testing
from tests.api.support.durable_job import DurableJob
from tests.console.screen import PHONE, screen
from tests.console.swarm import HOSTILE, empty_swarm

DAY_MS = 86_400_000


@pytest.fixture
def server():
    with runstate.testing.server() as started:
        yield started


@pytest.fixture
def lead(server):
    return DurableJob(empty_swarm(server, run="service", queue="reports").do, "lead").start()


@pytest.fixture
def console(browser, server):
    with screen(browser, server.url) as shown:
        shown.sign_in(server.api_key)
        yield shown


def child(parent, label, topic=None):
    job = DurableJob(parent.do, label, parentId=parent.id).start()
    if topic:
        job.append("wait", name=topic)
        job.settle("postpone", delayMs=DAY_MS)
    return job


def test_a_child_opens_to_its_own_children_and_leads_back_up(lead, console):
    europe = child(lead, "europe")
    child(child(lead, "asia"), "initech")
    child(lead, "america").fail()
    child(europe, "acme", HOSTILE)
    lead.settle("postpone", delayMs=DAY_MS, waits=[{"taskId": europe.id}])
    loaded = set()
    console.page.on("request", lambda request: "/family?" in request.url and loaded.add(request.url.split("/")[-2]))
    console.open("tasks", lead.id)
    expect(console.main.locator(".banner")).to_have_text("Waits for other jobs: europe.")
    expect(console.main.locator(".child a")).to_have_text(["america", "europe", "asia"])
    console.button("1 child").first.click()
    expect(console.main.locator(".counts")).to_have_text(
        ["1 failed, 2 running.", "1 paused. 1 waiting for a message or an answer."]
    )
    expect(console.main.locator(".nested")).to_contain_text(f"waits for a message on {HOSTILE}")
    assert loaded == {lead.id, europe.id}
    console.page.set_viewport_size(PHONE)
    assert console.overflow() <= 0
    console.main.get_by_role("link", name="acme").click()
    expect(console.main.locator(".ancestors a")).to_have_text(["lead", "europe"])


def test_cost_includes_sub_agents_and_says_when_it_is_partial(lead, console):
    europe = child(lead, "europe")
    for job in (lead, europe, child(europe, "acme")):
        job.pay()
    lead.model(waitedMs=30_000)
    console.open("tasks", lead.id)
    expect(console.main).to_contain_text("Cost of the job and its sub-agents: 0.0012 USD.")
    expect(console.main.locator(".calls")).to_contain_text("1.25 s (waited 30 s)")
    from_before_the_upgrade = {"cost": "0.0008", "estimatedCost": "0", "withoutHistory": 0, "partial": True}
    console.page.route("**/cost", lambda route: route.fulfill(json=from_before_the_upgrade))
    console.page.reload()
    expect(console.main).to_contain_text("at least 0.0008 USD. This total is partial")


def test_children_and_waiting_jobs_are_paged_counted_and_found(lead, console):
    for n in range(31):
        child(lead, f"company-{n}", "sign-off")
    console.open("tasks", lead.id)
    console.button("Next").click()
    expect(console.main.locator(".child a")).to_have_text(["company-30"])
    console.open()
    console.button("Next").click()
    expect(console.main.locator(".waiting")).to_contain_text("11 to 20 of 31")
    console.open("queues")
    expect(console.main.locator(".sub")).to_contain_text("31 waiting for a message or an answer.")
    console.page.keyboard.press("/")
    console.dialog.get_by_role("searchbox").fill("PANY-30")
    console.dialog.get_by_role("link").filter(has_text="job").click()
    expect(console.heading).to_contain_text("Job company-30")


def test_the_overview_answers_a_waiting_job(lead, console):
    job = child(lead, "acme", HOSTILE)
    console.page.set_viewport_size(PHONE)
    expect(console.main.locator(".waiting")).to_contain_text(HOSTILE)
    assert console.overflow() <= 0
    console.button("Answer…").click()
    console.dialog.get_by_label("Data").fill("true")
    console.dialog_button("Send answer").click()
    expect(console.main.locator(".waiting")).to_have_count(0)
    assert [(message["topic"], message["data"]) for message in job.messages()] == [(HOSTILE, True)]
