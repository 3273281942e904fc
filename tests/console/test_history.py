"""The steps of a durable job. This uses the in-memory server."""

import json
import re
import secrets
import shlex

import pytest
from playwright.sync_api import expect

import runstate.testing
from runstate_api import cli
from tests.api.support.durable_job import DurableJob
from tests.console.screen import PHONE, screen
from tests.console.swarm import HOSTILE, empty_swarm
from tests.sdk.support.fixtures import cases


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
            "3 model calls, 2 steps and 1 restart. 3 600 input and 240 output tokens. Cost of these calls: 0.3004 USD, "
            "including 0.2 estimated (~) and 0.2 for discarded calls.",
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
    expect(console.main).to_contain_text("Unread messages: 1 on “correction”. The job succeeded without receiving")


def test_retries_from_a_step_after_confirmation(console, job):
    job.model()
    job.record("model", {"status": 200, "summary": {"text": HOSTILE, "calls": []}}, name="o3")
    job.step("refund", {"value": "400"}, arguments='order="17"')
    job.send("approval")
    job.fail()
    console.open("tasks", job.id)
    console.button("Retry from here…").nth(1).click()
    expect(console.dialog).to_contain_text("This discards 2 steps, from step 2 on, and 1 pending message.")
    expect(console.dialog.locator("ul ul li")).to_contain_text(
        [f"2: model o3 Reply: {HOSTILE[:100]}", '3: step refund order="17" → Result: 400']
    )
    console.dialog_button("Discard and retry").click()
    console.expect_toast("Retrying ticket-17 from step 2 as generation 2.")
    expect(rows(console).locator(".st")).to_have_text(["succeeded", "discarded", "discarded"])
    expect(console.main.locator(".calls .btn")).to_have_count(0)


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


def open_row(console, number):
    """Open a record's row, and return its content."""
    console.main.locator(f'tr[data-key="{number}"] .opens').click()
    return console.main.locator(f'tr[data-key="{number}"] + tr .content')


def test_a_row_opens_to_its_content_and_loads_only_that(console, job):
    job.model(count=2_000)
    summary = {"text": HOSTILE, "calls": [{"name": HOSTILE, "arguments": '{"order": 9007199254740993}'}]}
    reply = job.record("model", {"status": 200, "content": secrets.token_hex(1 << 20), "summary": summary})
    lookup, wait = job.record("step", {"arguments": 'order="17"'}, name="lookup"), job.append("wait", name="approval")
    job.send("approval", {"id": 2**63 + 1})
    job.append("outcome", ends=wait, receives=1)
    console.open("tasks", job.id)
    read = []
    console.page.on(
        "request", lambda sent: "bodies" in sent.url and read.append(re.search(r"number=(\d+)", sent.url)[1])
    )
    expect(open_row(console, reply).locator("dt, dd")).to_have_text(
        ["Reply", HOSTILE, f"Calls {HOSTILE}", '{"order": 9007199254740993}']
    )
    expect(open_row(console, wait)).to_have_text(f'Message on approval{{"id":{2**63 + 1}}}')
    content = open_row(console, lookup)
    expect(content).to_have_text('Argumentsorder="17"')
    job.record("outcome", {"value": '"shipped\\non Tuesday"'}, ends=lookup)
    refresh(console)
    expect(content.locator("pre").last).to_have_text("shipped\non Tuesday")
    assert read == [str(number) for number in (reply, reply, wait, lookup, lookup)]  # the reply has two pages
    console.page.set_viewport_size(PHONE)
    assert console.overflow() <= 0
    expect(open_row(console, lookup)).to_have_count(0)


def test_says_that_a_value_is_in_the_payload_store(console, job):
    digest = {"sha256": "ab" * 32, "bytes": 2_000_000}
    step = job.step("screenshot", {"stored": {"$runstate.payload": digest}})
    wait = job.append("wait", name="chat")
    job.send("chat", {"$runstate.message": digest})
    receipt = {"number": wait + 1, "kind": "outcome", "body": "", "ends": wait, "receives": 1}
    job.settle("steps", format=4, records=[receipt])
    console.open("tasks", job.id)
    for number in (step, wait):
        expect(open_row(console, number)).to_contain_text("it is in the payload store")


def test_reads_the_records_of_both_sdks_as_they_do(console, job):
    records = cases("content", "records")
    records.append(
        {"kind": "model", "body": {"content": "x" * (16 << 20)}, "content": {"omitted": "it is larger than 16 MiB"}}
    )
    for case in records:
        number = job.record(case["kind"], case["body"], failed=case.get("failed", False))
        if case.get("outcome"):
            job.record("outcome", case["outcome"], ends=number)
        script = "async (args) => JSON.stringify(await (await import('./console/lib/content.js')).loadContent(...args))"
        found = json.loads(console.page.evaluate(script, [job.id, number]))
        assert found | {name: json.loads(found[name]) for name in found.keys() & {"result"}} == case["content"]


def test_kept_content_is_shown_until_its_deadline(console, server, job):
    job.step("lookup", {"value": '"shipped"'})
    job.settle("steps", format=1, keepMs=86_400_000)
    job.settle("complete")
    console.open("tasks", job.id)
    expect(content := open_row(console, 1)).to_have_text("Resultshipped")
    expect(content.locator("pre")).to_have_css("text-align", "left")
    expect(console.main).to_contain_text("Its content is kept until")
    server.advance("2d")
    refresh(console)
    expect(content).to_contain_text("its content has been deleted")


def test_content_needs_its_permission_or_admin(browser, server, job):
    job.step("lookup", {"value": '"shipped"'})
    job.fail()
    with screen(browser, server.url) as console:
        for permissions in (["admin"], ["resource_config"], ["content"]):
            console.sign_in(job.do("POST", "/keys", {"permissions": ["read", "work", *permissions]})["key"])
            console.open("tasks", job.id, query="open=1")
            expected = "runstate key create --permissions" if "resource_config" in permissions else "shipped"
            expect(console.main.locator(".content")).to_contain_text(expected)
            console.button("Retry from here…").click()
            expect(console.dialog).to_contain_text(expected)
            console.dialog_button("Cancel").click()
            console.page.locator("[data-act=signOut]").first.click()


@pytest.mark.parametrize("has_wait", [True, False])
def test_a_delay_of_a_year_is_a_wait_only_if_one_is_open(console, job, has_wait):
    job.append("wait" if has_wait else "step", name="approval")
    job.settle("postpone", delayMs=365 * 86_400_000 - 40)
    console.open("tasks", job.id)
    expect(console.main.locator(".banner").last).to_contain_text("without a deadline" if has_wait else "paused it")
    found = re.findall("paused it until|Wakes|Paused for|until a message", console.main.inner_text())
    assert found == (["until a message"] if has_wait else ["paused it until", "Paused for", "Wakes"])
    console.open("queues", job.do("GET", f"/tasks/{job.id}")["mailboxId"])
    expect(console.main).to_contain_text(re.compile("a message on approval" if has_wait else r"until \d+/\d+"))


def test_a_wait_inside_a_step_that_has_ended_is_abandoned(console, job):
    outer = job.append("step", name="negotiate")
    job.append("wait", name="approval", parent=job.append("step", name="offer", parent=outer))
    job.append("outcome", ends=outer, failed=True)
    job.settle("postpone", delayMs=3_600_000)
    console.open("tasks", job.id)
    expect(rows(console).last).to_contain_text("3wait approval abandoned")
    expect(console.main).not_to_contain_text(re.compile("until a message|waits for a message"))


def test_a_date_in_another_year_has_its_year(console):
    script = "async () => (await import('./console/lib/clock.js')).clock(new Date(2099, 11, 30, 8, 11, 1))"
    assert console.page.evaluate(script) == "12/30/2099 08:11:01"


def test_attempts_and_totals_are_those_of_the_cli(console, job, capsys):
    job.model("0.1", estimated=True)
    job.settle("nack", retry=True, error="TimeoutError: no answer")
    job.start("worker-2").settle("take-back")
    for _ in range(2):
        job.start("worker-3").discard(job.model("0.2"))
        job.settle("postpone", delayMs=0)
    job.start("worker-4").step("refund", {"value": "1"})
    job.settle("take-back")
    job.start("worker-5").settle("complete")
    assert cli.main(["explain", job.id, "--json"]) == 0
    explained = json.loads(capsys.readouterr().out)
    attempts = [(one["holder"], one["outcome"]) for one in explained["attempts"]]
    assert attempts == [("worker-1", "failed"), ("worker-3", "postponed"), ("worker-5", "succeeded")]
    totals = explained["history"]["totals"]
    assert [totals[name] for name in ("modelCalls", "steps", "restarts", "cost")] == [3, 1, 3, "0.5"]

    console.open("tasks", job.id)
    entries = console.main.locator(".history .entry")
    expect(entries.locator("b.id")).to_have_text([holder for holder, _ in reversed(attempts)])
    expect(entries).to_contain_text(["succeeded", "Paused 2 times", "TimeoutError: no answer"])
    note = (
        "{modelCalls} model calls, {steps} step and {restarts} restarts. 3 600 input and {outputTokens} output tokens. "
        "Cost of these calls: {cost} USD, including {estimatedCost} estimated (~) and {discardedCost} for discarded "
        "calls."
    )
    expect(console.main.locator(".calls .note")).to_have_text(note.format(**totals))


@pytest.mark.parametrize("view", ["", "capacity"])
def test_a_meters_cooldown_quota_is_listed_only_during_a_pause(console, job, view):
    job.do("PUT", "/allowances/by-name/search", {"unitsLimit": 60, "windowSeconds": 1})
    quota = job.do("PUT", "/allowances/by-name/llm:cooldown", {"unitsLimit": 1_000_000, "windowSeconds": 1})
    console.open(view)
    expect(console.main).to_contain_text("search")
    expect(console.main).not_to_contain_text("llm:cooldown")
    job.do("POST", f"/allowances/{quota['id']}/cooldown", {"seconds": 600})
    expect(console.main.locator(".mini, .cap").filter(has_text="llm:cooldown")).to_have_count(1)


def test_an_agent_cannot_reverse_the_direction_of_text(console, job):
    job.append("step", name="refund \u202e004$")
    console.open("tasks", job.id)
    expect(rows(console)).to_contain_text([r"refund \u202e004$"])


def test_a_backtick_in_a_name_stays_in_its_command(console, job):
    build = "Ann's `77"
    job.append("step")
    job.settle("nack", retry=False, error="DivergedError", decline={"build": "new`", "recordedBy": [build]})
    console.open("tasks", job.id)
    command = console.main.locator("code", has_text="RUNSTATE_BUILD")
    expect(command).to_have_text(f"RUNSTATE_BUILD={shlex.quote(build)} RUNSTATE_LEFTOVERS=1")


def test_a_declined_job_and_its_queue_name_the_build_to_start(console, job):
    job.decline()
    for page in (("tasks", job.id), ("queues",)):
        console.open(*page)
        expect(console.main).to_contain_text("RUNSTATE_BUILD=3f2a RUNSTATE_LEFTOVERS=1")
