"""A job's page says what has happened, and offers only what the cluster would accept."""

from itertools import pairwise

import pytest
from playwright.sync_api import expect

import runstate.testing
from runstate_statemachine import registry
from runstate_statemachine.core.declarations import EVENT_TYPES
from tests.api.support.durable_job import DurableJob
from tests.console.screen import PHONE, screen
from tests.console.swarm import HOSTILE, empty_swarm

assert registry  # importing it declares all event types

# The events of leased things that neither begin nor end a lease.
OTHER_EVENTS = {
    "task": ("submitted", "resubmitted", "subscribed", "unsubscribed", "woken", "hook-expired"),
    "message": ("sent", "requeued"),
    "claim": (),
    "grant": (),
    "once": ("exhausted", "forgotten"),
}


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


def evaluate(console, module, expression, argument=None):
    script = f"async (given) => {{ const module = await import('./console/{module}.js'); return {expression}; }}"
    return console.page.evaluate(script, argument)


def test_every_event_type_has_a_text_and_every_end_of_a_lease_is_known(console):
    events = [
        {"type": type_, "aggregate": {"type": "task", "id": "tsk_1"}, "payload": {}, "createdAt": 1}
        for type_ in EVENT_TYPES
    ]
    rows = evaluate(console, "components/common/event_row", "given.map((one) => module.eventRow(one).html)", events)
    for (type_, meaning), row in zip(EVENT_TYPES.items(), rows, strict=True):
        assert f"<p>{meaning.split()[0].capitalize()} " in row, type_
    known = evaluate(console, "components/runs/lease_history", "module.LEASE_EVENT_TYPES.split(',')")
    others = [f"{kind}.{verb}" for kind, verbs in OTHER_EVENTS.items() for verb in verbs]
    assert {*known, *others} == {type_ for type_ in EVENT_TYPES if type_.partition(".")[0] in OTHER_EVENTS}


def test_a_declined_attempt_has_ended_also_after_another_build_has_succeeded(console, swarm):
    job = DurableJob(swarm.do).start().decline()
    console.open("tasks", job.id)
    expect(console.heading).to_have_text("Job ticket-17 declined")
    declined = "worker-1 declinedDeclined by build new, which could not replay the job."
    expect(console.main.locator(".entry")).to_contain_text([declined])
    console.button("Wake…").click()
    console.dialog_button("Wake job").click()
    console.expect_toast("is ready")
    console.heading.hover()  # a list under the pointer would keep its order
    job.start("worker-2").settle("complete")
    expect(console.main.locator(".entry")).to_contain_text(["worker-2 succeeded", declined])


def test_the_alert_about_declined_jobs_leads_to_them(console, server, swarm):
    job = DurableJob(swarm.do).start().decline()
    swarm.queues["tickets"] = swarm.do("GET", f"/tasks/{job.id}")["mailboxId"]
    for number in range(25):
        swarm.submit(f"newer-{number}", "tickets", "service")
    server.advance(600)
    console.page.reload()
    console.main.get_by_role("link", name="1 declined job").click()
    rows = console.main.locator(".tasks tbody tr")
    expect(rows).to_have_count(1)
    expect(rows).to_contain_text("declinedby build new")
    expect(rows).to_be_in_viewport()


def test_a_job_with_an_undo_is_retried_only_after_it_and_from_the_start(console, swarm):
    job = DurableJob(swarm.do).add_hook().start()
    job.step("reserve_seat", {"value": "1"})
    job.fail()
    hook = job.start_hook()
    swarm.do("POST", f"/messages/{hook['messageId']}/nack", {"token": hook["token"], "retry": False})
    console.open("tasks", job.id)
    expect(console.main).to_contain_text("Cannot be retried: its failure hook has failed to undo its steps")
    expect(console.main.get_by_role("button", name="Retry")).to_have_count(0)
    console.main.get_by_role("link", name="failure hook").click()
    expect(console.heading).to_have_text("Job hook of ticket-17 failed")
    console.button("Retry…").click()
    console.dialog_button("Retry").click()
    swarm.settle(job.start_hook())
    console.main.get_by_role("link", name="another job").click()
    expect(console.main).to_contain_text("Its failure hook undid its steps at ")
    expect(console.main.locator(".calls .btn")).to_have_count(0)
    console.button("Retry…").click()
    expect(console.dialog).to_contain_text("It starts over, because its failure hook undoes its steps.")


def test_a_job_of_a_stopped_run_says_why_it_has_no_retry_and_that_its_step_is_unfinished(console, swarm):
    job = DurableJob(swarm.do).start()
    job.record("step", {}, name="charge")
    job.fail()
    swarm.do("POST", f"/scopes/{swarm.do('GET', f'/tasks/{job.id}')['scopeId']}/cancel")
    console.open("tasks", job.id, query="open=1")
    expect(console.main).to_contain_text("Cannot be retried: run 'support' is CANCELLED")
    expect(console.main.locator(".calls")).to_contain_text("step charge unfinished")
    expect(console.main.locator(".content")).to_contain_text("The job ended before it did.")
    expect(console.main.get_by_role("button", name="Retry")).to_have_count(0)


def test_a_job_that_waits_for_its_budget_links_to_it(console, swarm):
    swarm.do("PUT", "/budgets/by-name/openai", {"currency": "USD", "scale": 2, "limitMinor": "100"})
    needs = {"budgets": [{"name": "openai", "reserve": "0.8"}]}
    _, waiting = (swarm.submit(key, "reports", "service", requirements=needs) for key in ("first", "second"))
    swarm.admit("worker-1", "reports", "service")
    console.open("tasks", waiting)
    expect(console.main.locator(".checks")).to_have_text("0.80 USD of budget openai, to reserve at start")
    console.main.locator(".banner").get_by_role("link", name="openai").click()
    expect(console.main.locator(".cap")).to_contain_text(["openai"])


def test_a_read_only_key_gets_a_notice_and_advice_that_adds_only_content(browser, server, swarm):
    job = DurableJob(swarm.do).start()
    job.model()
    job.fail()
    with screen(browser, server.url, phone=True) as console:
        console.sign_in(swarm.do("POST", "/keys", {"permissions": ["read"]})["key"])
        console.open("tasks", job.id, query="open=1")
        expect(console.page.locator(".lacks:visible")).to_contain_text(["lacks the work permission"])
        expect(console.main.locator(".content code").last).to_have_text(
            "runstate key create --permissions read,content"
        )
        console.open("events")
        expect(console.page.locator(".lacks:visible")).to_have_count(0)


def test_an_object_is_named_without_its_json(console):
    names = {
        '{"question":"Why, then?","turn":3}': "question: Why, then?, turn: 3",
        '{"order": {"id": "A-1"}, "tags": ["x", "y"]}': 'order: {id: A-1}, tags: ["x", "y"]',
        '{"text":"Compare…[0a1b2c]…prices"}': "text: Compare…[0a1b2c]…prices",
        'Say "a": {b}': 'Say "a": {b}',
    }
    assert evaluate(console, "lib/names", "given.map((label) => module.taskName({ label }))", [*names]) == [
        *names.values()
    ]


def test_a_mistyped_key_or_address_is_named_as_such(browser, server):
    with screen(browser, server.url) as console:
        console.accepted.append("400")
        console.page.goto(f"{server.url}/console")
        console.page.get_by_label("API key", exact=True).fill(f"“{server.api_key}”")
        console.page.keyboard.press("Enter")
        expect(console.page.get_by_role("alert")).to_contain_text("Invalid API key.")
        console.sign_in(server.api_key)
        console.page.goto(f"{server.url}/console#/tasks/100%")
        expect(console.heading).to_have_text("Invalid address")


def test_the_labels_of_the_bottom_bar_stay_apart_in_large_text(console):
    console.page.set_viewport_size({"width": 240, "height": 500})
    boxes = [label.bounding_box() for label in console.page.locator(".nav > a:not(.brand) > span").all()]
    assert all(left["x"] + left["width"] <= right["x"] + 0.1 for left, right in pairwise(boxes))
    assert boxes[-1]["x"] + boxes[-1]["width"] <= 240


def test_the_timeline_places_calls_steps_and_sub_agents_and_a_long_wait_does_not_hide_them(console, server, swarm):
    lead = DurableJob(swarm.do, "lead").start()
    research = lead.append("step", name="research")
    server.advance(400)
    lead.model("0.02", parent=research, durationMs=400_000)
    lead.append("outcome", ends=research)
    child = DurableJob(swarm.do, "reader", HOSTILE, parentId=lead.id).start()
    child.pay("0.05")
    server.advance(400)
    child.settle("complete")
    wait = lead.append("wait", name="approval")
    lead.settle("postpone", delayMs=86_400_000)
    server.advance("1d")
    lead.start("worker-2").append("outcome", ends=wait)
    lead.model()
    lead.fail()
    console.open("tasks", lead.id)
    expect(console.main.locator(".calls tbody tr")).to_contain_text(
        ["Attempt 1", "(0.02)", "gpt-4o", f"sub-agent {HOSTILE}succeeded6 m 4", "wait approval", "Restart", "gpt-4o"]
    )
    expect(console.main.locator(f'.calls [data-key="{child.id}"] [data-l=USD]')).to_have_text("0.05")
    bars = console.main.locator(".track i").evaluate_all(
        "(all) => all.flatMap(({ dataset }) => [dataset.x, dataset.w])"
    )
    assert [*map(float, bars)] == pytest.approx([0, 40, 0, 40, 40, 40, 80, 20, 0, 100], abs=3)
    for width in (PHONE["width"], 970, 1190):
        console.page.set_viewport_size({"width": width, "height": 800})
        assert console.overflow() <= 0, width


def test_a_long_history_links_to_its_slowest_and_costliest_calls(console, swarm):
    job = DurableJob(swarm.do).start()
    job.model(durationMs=90_000)
    job.model(count=150)
    job.model("10")
    job.model("9", count=150)
    console.open("tasks", job.id)
    for name, number in (("Slowest", 1), ("Costliest", 152)):
        console.main.get_by_role("link", name=f"{name}: step {number}").click()
        expect(console.main.locator(f'tr[data-key="{number}"] .opens')).to_have_attribute("aria-expanded", "true")


def test_the_timeline_counts_its_sub_agents_and_leads_to_all_of_them(console, swarm):
    lead = DurableJob(swarm.do, "lead").start()
    for number in range(31):
        DurableJob(swarm.do, f"reader-{number}", parentId=lead.id)
    lead.model(count=150)
    console.open("tasks", lead.id)
    timeline = console.main.locator(".calls")
    expect(timeline).to_contain_text("Showing 30 of 31 sub-agents")
    timeline.get_by_role("button", name="Next sub-agents").click()
    expect(timeline).to_contain_text("Showing 1 of 31 sub-agents")
    timeline.get_by_role("link", name="Sub-agents").click()
    expect(timeline.locator(".sub-agent a")).to_have_text(["reader-30"])
