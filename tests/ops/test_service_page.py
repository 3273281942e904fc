"""Use the page of the example service in Chromium, as a customer does."""

import asyncio
import re
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import replace
from decimal import Decimal
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect, sync_playwright

from chaos.harness.builds import tree_environ
from chaos.harness.ports import PortBlock
from chaos.harness.processes import Program
from chaos.testbed.agent_provider import TIDE_NOTES, TIDE_REPORT, TOPICS, AgentProvider, prompt_of
from chaos.testbed.service import service
from tests.console.screen import PHONE, Screen, browser_path, launch
from tests.ops.services import AT_CAP, command, edited, quiet, wait

pytestmark = pytest.mark.skipif(browser_path() is None, reason="no Chromium here; on Debian: apt-get install chromium")
STALLING_EVENT = 6  # of a stream, by which a few words have been sent
SLOW_PUBLISH = {
    "import runstate\n": "import asyncio, os, runstate\n",
    '    print(f"publishing': '    while os.path.exists("hold"): await asyncio.sleep(0.02)\n    print(f"publishing',
}


class StallingProvider(AgentProvider):
    """While `stalls` is set, each sub-agent's answer stops after its first words. `fails` makes every call a 503."""

    stalls = False
    fails = False

    def behavior_for(self, body, behavior):
        if self.fails:
            return replace(behavior, status=503)
        payers = [prompt_of(body), "lead" if body.get("tools") else "reader"]
        return replace(super().behavior_for(body, behavior), tokens_per_chunk=1, payers=payers)

    async def pace(self, behavior, number):
        while self.stalls and "reader" in behavior.payers and number == STALLING_EVENT:
            await asyncio.sleep(0.02)

    def last_transcript(self):
        items = self.requests[-1]["body"]["input"]
        return [item["content"] for item in items if "role" in item]


@pytest.fixture(scope="module")
def browser():
    with sync_playwright() as playwright:
        yield launch(playwright)


@pytest.fixture(scope="module")
def deployment(tmp_path_factory):
    """Its `publish` waits while the file `hold` exists."""
    examples = edited(tmp_path_factory.mktemp("examples"), SLOW_PUBLISH)
    provider = StallingProvider()
    with PortBlock() as block, service(provider, block.ports[0], examples, nodes=1) as (_, running):
        with quiet(running):
            running.start_worker("worker")
            web = running.start_web()
        yield SimpleNamespace(running=running, provider=provider, web=web, hold=examples / "hold")


@contextmanager
def opened(browser, url):
    with browser.new_page() as page:
        screen = Screen(page, url)
        page.set_default_timeout(60_000)
        page.goto(url)
        yield screen
        assert screen.errors == []


@pytest.fixture
def screen(browser, deployment):
    deployment.provider.reset()
    with opened(browser, deployment.running.url) as screen:
        yield screen
    deployment.provider.stalls = False
    deployment.provider.fails = False
    deployment.hold.unlink(missing_ok=True)


def enter(page, text):
    page.get_by_label("Message").fill(text)
    page.keyboard.press("Enter")


def say(page, text):
    enter(page, text)
    expect(page.locator(".message").last).to_have_text(text)
    expect(page.locator(".status").last).not_to_have_text("Not sent yet")


def edit(page, text):
    page.get_by_role("button", name="Edit").click()
    page.get_by_label("Report").last.fill(text)


def last_message(screen):
    """Return the last row of the page's transcript."""
    customer, chat = screen.page.url.partition("#")[2].split("/")
    return screen.page.request.get(f"{screen.url}/customers/{customer}/chats/{chat}").json()["messages"][-1]


def notes(question):
    return [f"Notes on: {topic} for “{question}”" for topic in TOPICS]


def wait_for_first_words(page):
    expect(page.locator(".reader p")).to_have_text([re.compile(r"^Notes[^”]*$")] * len(TOPICS))


def shown_notes(page):
    return sorted(page.locator(".reader p").all_text_contents())


def approve(page):
    page.get_by_role("button", name="Approve").click()
    expect(page.locator(".status").last).to_have_text("Published")


def test_answer_survives_a_reload_and_a_web_deploy_and_is_published_with_an_edit_at_its_exact_cost(screen, deployment):
    page = screen.page
    question = "Why is <b>ice</b> slippery?"
    screen.accepted += ["ERR_CONNECTION", "ERR_INCOMPLETE_CHUNKED_ENCODING", "ERR_EMPTY_RESPONSE"]
    with quiet(deployment.running):
        deployment.provider.stalls = True
        say(page, question)
        wait_for_first_words(page)
        page.reload()
        wait_for_first_words(page)
        expect(page.locator(".tools")).to_have_text("Calling the tool “study”")
        expect(page.locator(".status")).to_have_text("Working")
    deployment.web.kill()
    with quiet(deployment.running):
        expect(page.locator("#notice")).to_have_text("Reconnecting…")
        deployment.provider.stalls = False
        deployment.web = deployment.running.start_web("second web")
        page.get_by_role("button", name="Edit").click()
        assert shown_notes(page) == sorted(notes(question))
        expect(page.locator(".tools")).to_have_text("Called the tool “study”")
        expect(page.locator(".reply")).to_have_text(f"A mock report on “{question}”.")
        page.get_by_label("Report").fill("It melts.")
        with page.expect_response("**/chats/*"):  # a refresh keeps the edit
            pass
        approve(page)
        page.reload()
        expect(page.locator(".reply")).to_have_text("It melts.")
        expect(page.locator(".tools")).to_have_text("Called the tool “study”")
        assert shown_notes(page) == sorted(notes(question))
        expect(page.locator("#notice")).to_be_empty()

        say(page, "And snow?")
        approve(page)
        assert deployment.provider.last_transcript() == [question, "It melts.", "And snow?"]
        expect(page.locator("#cost")).to_have_text(f"This chat: ${float(deployment.provider.bill):.4f}")
        expect(page.locator("#account")).to_contain_text("of $100.00")
        chat = page.url.rpartition("/")[2]
        own = page.request.get(f"{screen.url}/customers/acme/chats/{chat}").json()
        assert Decimal(own["cost"]) == deployment.provider.bill
        other = page.request.get(f"{screen.url}/customers/globex/chats/{chat}").json()
        assert (other["messages"], other["cost"]) == ([], "0")


def test_follow_up_replaces_the_draft_that_is_being_written_or_is_waiting_for_its_approval(screen, deployment):
    page = screen.page
    with quiet(deployment.running):
        deployment.provider.stalls = True
        say(page, "Plan a trip.")
        wait_for_first_words(page)
        say(page, "By train.")
        deployment.provider.stalls = False
        expect(page.locator("article").nth(1).get_by_role("button", name="Approve")).to_be_visible()
        say(page, "In May.")
        expect(page.locator("article").nth(2).get_by_role("button", name="Approve")).to_be_visible()
        page.reload()
        expect(page.locator(".reader")).to_have_count(3 * len(TOPICS))
        approve(page)
        expect(page.locator(".status")).to_have_text(["Not published", "Not published", "Published"])
    messages = ["Plan a trip.", "By train.", "In May."]
    drafts = [f"A mock report on “{message}”." for message in messages]
    expect(page.locator(".reply")).to_have_text(drafts)
    assert deployment.provider.last_transcript() == [messages[0], drafts[0], messages[1], drafts[1], messages[2]]
    assert len(deployment.provider.requests) == 3 * (2 + len(TOPICS))


def test_stop_closes_the_model_calls_and_keeps_their_text_and_the_chat_goes_on(screen, deployment):
    page = screen.page
    page.set_viewport_size(PHONE)
    with quiet(deployment.running):
        deployment.provider.stalls = True
        say(page, "Count the stars.")
        wait_for_first_words(page)
        page.get_by_role("button", name="Stop").click()
        expect(page.locator(".status")).to_have_text("Stopped")
        wait(lambda: deployment.provider.stats()["open"] == 0, "the model calls are closed")
        deployment.provider.stalls = False
        page.reload()
        assert page.locator(".status").text_content() == "Stopped"  # from the start
        wait_for_first_words(page)
        expect(page.locator(".tools")).to_have_text("No result from the tool “study”, because the turn was stopped")
        expect(page.get_by_role("button", name="Stop")).to_be_hidden()
        say(page, "Only the planets.")
        page.get_by_role("button", name="Reject").click()
        expect(page.locator(".status")).to_have_text(["Stopped", "Not published"])
    assert page.evaluate("document.documentElement.scrollWidth") == PHONE["width"]


def test_stop_is_refused_while_publishing_and_an_operators_stop_leaves_the_outcome_open(screen, deployment):
    def start_publishing(question, report):
        deployment.hold.touch()
        say(page, question)
        edit(page, report)
        page.get_by_role("button", name="Approve").dblclick()
        expect(page.get_by_role("button", name="Stop")).to_be_hidden()
        expect(page.locator(".status").last).to_have_text("Publishing")
        expect(page.locator("#notice")).to_be_empty()
        page.reload()
        expect(page.locator(".reply").last).to_have_text(report)
        expect(page.get_by_role("button", name=re.compile(r"Stop|Approve"))).to_have_count(0)
        return last_message(screen)

    page = screen.page
    with quiet(deployment.running):
        message = start_publishing("Why is ice slippery?", "It melts.")
        assert page.request.delete(f"{screen.url}/customers/acme/requests/{message['id']}").status == 409
        deployment.hold.unlink()
        expect(page.locator(".status")).to_have_text("Published")
        message = start_publishing("And snow?", "It packs.")
        command(deployment.running, "stop", message["run"], "--yes")
        expect(page.locator(".status").last).to_have_text("Stopped The report may have been published.")


def test_message_after_a_slow_stop_gets_a_turn_of_its_own(screen, deployment):
    page = screen.page
    stops = []
    with quiet(deployment.running):
        say(page, "Count the stars.")
        expect(page.get_by_role("button", name="Approve")).to_be_visible()
        page.route("**/requests/*", lambda route: stops.append(route), times=1)
        page.get_by_role("button", name="Stop").click()
        enter(page, "Only the planets.")
        with page.expect_response("**/chats/*"):
            pass
        expect(page.locator(".status")).to_have_text(["Stopping", "Not sent yet"])
        stops[0].continue_()
        expect(page.get_by_role("button", name="Approve")).to_be_visible()
        expect(page.locator("#notice")).to_be_empty()
        approve(page)
        expect(page.locator(".status")).to_have_text(["Stopped", "Published"])


def test_text_is_neither_lost_offline_or_to_a_follow_up_nor_accepted_when_blank(screen, deployment):
    page = screen.page
    screen.accepted += ["ERR_FAILED"]
    with quiet(deployment.running):
        enter(page, "  ")
        assert page.request.put(f"{screen.url}/customers/acme/requests/blank", data={"text": " \n"}).status == 422
        page.route("**/customers/**", lambda route: route.abort())
        enter(page, "Plan a trip.")
        page.reload()
        expect(page.locator(".message")).to_have_text("Plan a trip.")
        expect(page.locator(".status")).to_have_text("Not sent yet")
        page.unroute("**/customers/**")
        edit(page, " ")
        page.get_by_role("button", name="Approve").click()
        expect(page.locator("#notice")).to_contain_text("The report is empty")
        edit(page, "Go north.")
        enter(page, "By train.")
        expect(page.locator("#notice")).to_contain_text("would discard your edit")
        approve(page)
        expect(page.locator(".reply")).to_have_text("Go north.")
        expect(page.get_by_label("Message")).to_have_value("By train.")


def test_page_shows_that_the_provider_fails_and_goes_on_when_it_recovers(screen, deployment):
    page = screen.page
    with quiet(deployment.running, "failed on attempt .*503", "failed: status 503"):
        deployment.provider.fails = True
        say(page, "Hello.")
        expect(page.locator(".status")).to_have_text("Trying again after an error", timeout=60_000)
        expect(page.get_by_role("button", name="Stop")).to_be_visible()
        deployment.provider.fails = False
        approve(page)


@pytest.mark.parametrize(("customer", "by_operator"), [("initech", False), ("globex", True)])
def test_customer_at_its_cap_sees_the_error_and_resumes_after_a_top_up(screen, deployment, customer, by_operator):
    page = screen.page
    with quiet(deployment.running, AT_CAP):
        with page.expect_event("load"):
            page.get_by_label("Customer").select_option(customer)
        say(page, "Hello.")
        approve(page)
        command(deployment.running, "limits", "set", "per-customer", f"--key={customer}", "--limit=0.04")
        say(page, "More.")
        expect(page.locator(".status").last).to_have_text(f"The account {customer} needs a top-up.")
        expect(page.locator(".tools").last).not_to_contain_text("Calling")
        expect(page.locator("#account")).to_contain_text("of $0.04")
        command(deployment.running, "limits", "set", "per-customer", f"--key={customer}", "--limit=1")
        if by_operator:
            command(deployment.running, "retry", last_message(screen)["job"])
        else:
            page.get_by_role("button", name="Retry").click()
        approve(page)
    assert len(deployment.provider.requests) == 2 * (2 + len(TOPICS))


@contextmanager
def make_service(directory, **variables):
    """Yield the address of the service, started as `make service` starts it."""
    environ = {name: value for name, value in tree_environ().items() if not name.startswith("OPENAI_")}
    with PortBlock() as block:
        line = [sys.executable, "-m", "chaos.testbed.service", f"--port={block.ports[0]}"]
        launcher = Program("service", line, directory / "log", environ=environ | variables)
        try:
            yield wait(lambda: re.search(r"(?s)Service: +(\S+).*Ctrl-C", launcher.output()), launcher.log_tail)[1]
        finally:
            status = launcher.terminate()
    assert status == 0, launcher.log_tail()


def test_make_service_needs_no_key_and_prints_how_to_use_the_commands(browser, tmp_path):
    with make_service(tmp_path) as url, opened(browser, url) as screen:
        say(screen.page, "What causes tides?")
        approve(screen.page)
        assert shown_notes(screen.page) == sorted(TIDE_NOTES.values())
        assert screen.page.locator(".reply").text_content() == TIDE_REPORT
        line = re.search(r"Commands: +(.*)", (tmp_path / "log").read_text())[1]
        listed = subprocess.check_output(["/bin/sh", "-c", f"{line}; runstate queues"], cwd=tmp_path, env={}, text=True)
        assert "readers" in listed


def test_make_service_uses_the_provider_whose_key_is_set(browser, tmp_path):
    with (
        AgentProvider() as provider,
        make_service(tmp_path, OPENAI_API_KEY="sk-own", OPENAI_BASE_URL=f"{provider.url}/v1") as url,
        opened(browser, url) as screen,
    ):
        say(screen.page, "What causes tides?")
        approve(screen.page)
    assert {request["headers"]["authorization"] for request in provider.requests} == {"Bearer sk-own"}
