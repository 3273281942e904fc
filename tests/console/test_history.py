"""The steps of a durable job. This uses the in-memory server."""

import pytest
from playwright.sync_api import expect

import runstate.testing
from tests.api.support.durable_job import DurableJob
from tests.console.screen import PHONE, screen
from tests.console.swarm import HOSTILE, empty_swarm


@pytest.fixture
def server():
    with runstate.testing.server() as started:
        yield started


@pytest.fixture
def job(server):
    return DurableJob(empty_swarm(server, run="service", queue="reports").do).start()


@pytest.fixture
def console(browser, server):
    with screen(browser, server.url) as shown:
        shown.sign_in(server.api_key)
        yield shown


def rows(console):
    return console.main.locator(".calls tbody tr")


def refresh(console):
    """Refresh now, by pausing and resuming, instead of after six seconds."""
    for _ in range(2):
        console.page.locator("[data-act=live]").click()


def test_lists_nested_calls_restarts_and_totals(console, job):
    research = job.append("step", name=HOSTILE)
    job.append("step", name="x" * 256)
    job.model("0.1", parent=research)
    job.discard(job.model("0.2", estimated=True))
    job.settle("postpone", delayMs=0)
    job.start("worker-2").model(parent=research)
    job.send("chat")
    console.open("tasks", job.id)
    expect(rows(console)).to_contain_text(
        [
            "Attempt 1 on worker-1",
            f"1step {HOSTILE} started",
            "3model gpt-4o succeeded1.25 s1 200800.1",
            "2step xxx",
            "4model gpt-4o discarded1.25 s1 20080~0.2",
            "Restart: attempt 1 on worker-2",
            "5model gpt-4o in step 1",
        ]
    )
    expect(console.main.locator(".calls .note")).to_have_text(
        [
            "3 model calls, 2 steps and 1 restart. 3 600 input and 240 output tokens. Cost: 0.3004 USD, including "
            "0.2 estimated (~) and 0.2 for discarded calls.",
            "Pending messages: 1 on “chat”.",
        ]
    )
    console.page.set_viewport_size(PHONE)
    assert console.overflow() <= 0


def test_a_long_history_stays_current_without_being_read_again(console, job):
    outer = job.append("step", name="research")
    job.model(count=3_499, parent=outer)
    console.open("tasks", job.id)
    expect(rows(console).last).to_contain_text("3500model")
    queries = []
    console.page.on("request", lambda request: "/steps?" in request.url and queries.append(request.url.split("?")[1]))
    job.append("outcome", ends=outer)
    job.model()
    expect(rows(console).last).to_contain_text("3502model")
    assert set(queries) <= {f"afterRecord={after}&afterMessage=0" for after in (0, 3500, 3502)}
    console.open("tasks", job.id, query="stepsPage=1")
    expect(rows(console).nth(1)).to_contain_text("1step research succeeded")
    job.discard(2)
    refresh(console)
    expect(rows(console).nth(2)).to_contain_text("2model gpt-4o discarded")


def test_sends_valid_json_on_the_topic_of_the_open_wait(console, job):
    job.append("wait", name="approval:17")
    job.settle("postpone", delayMs=86_400_000)
    console.open("tasks", job.id)
    expect(console.main).to_contain_text("Step 1 waits for a message on approval:17, without a deadline.")
    console.button("Send message…").click()
    expect(console.dialog.get_by_label("Topic")).to_have_value("approval:17")
    console.dialog.get_by_label("Data").fill("yes")
    console.dialog_button("Send message").click()
    expect(console.dialog).to_contain_text("The data is not valid JSON.")
    console.dialog.get_by_label("Data").fill('{"order": 9007199254740993}')
    console.dialog_button("Send message").click()
    expect(console.main).to_contain_text("Pending messages: 1 on “approval:17”.")
    expect(console.main).not_to_contain_text("waits for a message")
    assert [message["data"] for message in job.messages()] == [{"order": 9007199254740993}]


def test_a_wait_on_several_topics_names_them_all_until_one_has_a_message(console, job):
    job.append("wait", name="approval, cancel", topics=["approval", "cancel"])
    console.open("tasks", job.id)
    expect(console.main).to_contain_text("Step 1 waits for a message on approval or cancel, without a deadline.")
    console.button("Send message…").click()
    expect(console.dialog).to_contain_text("Step 1 takes a message on approval or cancel.")
    expect(console.dialog.get_by_label("Topic")).to_have_value("approval")
    console.dialog.get_by_label("Topic").fill("cancel")
    console.dialog.get_by_label("Data").fill("true")
    console.dialog_button("Send message").click()
    expect(console.main).not_to_contain_text("waits for a message")


def test_an_open_page_follows_messages_that_become_unread_or_discarded(console, job):
    def expect_note(text):
        refresh(console)
        expect(console.main.locator(".calls .note.lines")).to_have_text([text])

    job.send("approval")
    job.append("outcome", ends=job.append("wait", name="approval"), receives=1)
    job.send("correction")
    console.open("tasks", job.id)
    expect_note("Pending messages: 1 on “correction”.")
    job.fail()
    expect_note("Unread messages: 1 on “correction”. A retry can still receive them.")
    retried = job.do("POST", f"/tasks/{job.id}/retry", {"fromStep": 1})["taskId"]
    discarded = (
        "Discarded messages: 1 on “approval” and 1 on “correction”. "
        "They were never read, or read only by steps that were discarded."
    )
    expect_note(discarded)
    job.start().settle("complete")
    console.open("tasks", retried)
    expect(console.main.locator("h1")).to_contain_text("Succeeded", ignore_case=True)
    expect_note(discarded)


def test_success_turns_pending_messages_into_unread_ones(console, job):
    job.send("correction")
    console.open("tasks", job.id)
    expect(console.main).to_contain_text("Pending messages: 1 on “correction”.")
    job.settle("complete")
    expect(console.main).to_contain_text("Unread messages: 1 on “correction”. The task succeeded without receiving")


def test_retries_from_a_step_after_confirmation(console, job):
    job.model(count=3)
    job.send("approval")
    job.fail()
    console.open("tasks", job.id)
    console.button("Retry from here…").nth(1).click()
    expect(console.dialog).to_contain_text("This discards 2 steps, from step 2 on, and 1 pending message.")
    console.dialog_button("Discard and retry").click()
    console.expect_toast("Retrying ticket-17 from step 2 as generation 2.")
    expect(rows(console).locator(".st")).to_have_text(["succeeded", "discarded", "discarded"])
    expect(console.main.locator(".calls button")).to_have_count(0)


def test_a_read_only_key_sees_the_steps_but_cannot_act(browser, cluster):
    space, node = cluster.space("durable"), cluster.nodes[0]
    job = DurableJob(lambda method, path, body=None: space.do(node, method, path, body)).start()
    job.model()
    job.fail()
    key = node.operator_call("POST", f"/spaces/{space.id}/keys", {"name": "looker", "permissions": ["read"]}).body
    with screen(browser, node.url) as console:
        console.sign_in(key["key"])
        console.open("tasks", job.id)
        expect(console.button("Send message…")).to_be_disabled()
        expect(console.button("Retry from here…")).to_be_disabled()
