"""Drive the example service of sdk/examples/service as its customers do, through the incidents that its guide lists."""

import re
import shutil
import signal
import subprocess
import sys
from collections import Counter
from contextlib import contextmanager
from dataclasses import replace
from decimal import Decimal

import pytest

from chaos.harness.builds import ROOT, tree_environ
from chaos.harness.ports import PortBlock
from chaos.harness.processes import Program
from chaos.testbed.service import TOPICS, AgentProvider, service
from ops.docgen.pages import DOCS
from tests.integration.support.doc_examples import blocks
from tests.ops.services import AT_CAP, Browser, Recording, charges, command, quiet, wait
from tests.quiet import FAILOVER

CUSTOMERS = ("acme", "globex", "initech")
EARLY, LATE = TOPICS[:2], TOPICS[2:]  # an incident strikes when a request has read the first, and is reading the others
PROMPTS = {'instructions="Take': 'instructions="Briefly: take', 'instructions="Study': 'instructions="Briefly: study'}
CHECKED = {"runstate.serve(": "runstate.serve(check_replay=True, "}
NEW_MESSAGE = {"writer.run(question.text)": 'writer.run(f"Question: {question.text}")'}
BUGS = {
    "    article = ": "    if topic.startswith('causes') and '/bad' in topic: raise KeyError('secret')\n    article = ",
    '    print(f"publishing': "    raise KeyError('secret')\n    print(f\"publishing",
    "    concurrency=": "    backoff=runstate.Backoff(0.05, factor=1),\n    concurrency=",
}


class RecordingProvider(Recording, AgentProvider):
    """Names a call `(question, task)`. The task is `plan`, a topic or `write`. Calls that `fails` selects get a 503."""

    def __init__(self):
        super().__init__()
        self.fails = lambda call: False
        self.failed, self.instructions = Counter(), {}

    def name_of(self, body):
        prompt = body["input"][0]["content"]
        if body.get("tools"):
            return prompt, "plan" if len(body["input"]) == 1 else "write"
        topic, question = re.fullmatch(r"An article about (\w+) for “(.*)”", prompt).groups()
        return question, topic

    def behavior_for(self, body, behavior):
        call = self.name_of(body)
        if self.fails(call):
            self.failed[call] += 1
            return replace(behavior, status=503)
        self.instructions[call] = body["instructions"]
        return replace(super().behavior_for(body, behavior), payers=[(*call, self.abandoned[call])])

    def price_of_answers(self, prefix):
        """Return the bill for the questions with this prefix, without the calls whose caller had died."""
        return sum(self.bills[*call, self.abandoned[call]] for call in self.answered if call[0].startswith(prefix))


class Customers(Browser):
    def __init__(self, url):
        super().__init__(url)
        self.questions = []

    def ask(self, request_id):
        """Send a request for each customer, twice as a browser may, and return their questions."""
        questions = [f"{name}/{request_id}" for name in CUSTOMERS]
        for question in questions * 2:
            self.send("PUT", question, json={"text": question})
        self.questions += questions
        return questions

    def approve(self, questions):
        for question in questions:
            draft = self.send("GET", question)["draft"]
            edit = {"text": f"{draft} Checked."}
            late = self.http.post(f"{self.path(question)}/approval", json={**edit, "draft_id": "qst_earlier"})
            assert late.status_code == 409
            self.send("POST", question, "/approval", json=edit)

    def wait_for(self, field, questions):
        """Wait until the page of each question has the field, and return its values."""
        return [wait(lambda one=one: self.send("GET", one).get(field), f"{one}: {field}") for one in questions]


def edited(directory, edits):
    """Copy the example into the directory, and edit its jobs.py."""
    jobs = shutil.copytree(ROOT / "sdk/examples/service", directory / "service") / "jobs.py"
    text = jobs.read_text()
    for old, new in edits.items():
        assert text.count(old) == 1, old
        text = text.replace(old, new)
    jobs.write_text(text)
    return directory


def check_before_deploy(running, safe, breaking):
    """Run the script of replay.md on two versions of the service, while two requests of each customer wait."""
    (script,) = (block for block in blocks(DOCS / "replay.md") if "check_replay()" in block.text)

    def check(directory):
        line, text = [sys.executable, "-c", script.text], {"capture_output": True, "text": True}
        return subprocess.run(line, cwd=directory, env=running.environ, check=False, **text)

    done = check(safe)
    assert (done.returncode, done.stderr.splitlines()[-1]) == (0, "check_replay: 6 passed, 0 diverged, 0 unchecked")
    done = check(breaking)
    assert done.returncode == 1
    for line in script.printed.splitlines():
        assert re.search(re.escape(line).replace("…", ".+"), done.stderr), done.stderr


@pytest.mark.timeout(900)
def test_every_request_of_three_customers_finishes_through_six_incidents_and_is_paid_once(tmp_path):
    provider, second_version = RecordingProvider(), edited(tmp_path / "second", PROMPTS | CHECKED)

    def spending():
        rows = command(running, "spending", "--by=tag:customer", "--budget=per-customer")
        return {row["name"]: row for row in rows}

    def topics_read(question):
        steps = customers.send("GET", question)["steps"]
        return sum((step["name"], step["state"]) == ("read", "succeeded") for step in steps)

    @contextmanager
    def requests_in_progress(request_id, *warns):
        """Run the block while each customer has finished steps and open calls. Earlier requests wait for approval."""
        with quiet(running, *warns):
            provider.holds = lambda call: call[1] in LATE
            questions = customers.ask(request_id)
            wait(lambda: len(provider.held) == len(CUSTOMERS) * len(LATE), "the late topics are being read")
            wait(lambda: {*map(topics_read, questions)} == {len(EARLY)}, "the early topics are recorded")
            yield questions
            provider.holds = lambda call: False
            customers.wait_for("draft", questions)

    with PortBlock() as block, service(provider, block.ports[0]) as (cluster, running):
        with quiet(running):
            worker, _ = running.start_worker("first"), running.start_web()
        customers = Customers(running.url)
        with customers.http:
            with requests_in_progress("kill") as killed:
                interrupted = set(provider.held)
                worker.kill()
                wait(lambda: not provider.held, "the provider notices")
                worker = running.start_worker("restarted")

            with requests_in_progress("deploy") as deployed:
                old, worker = worker, running.start_worker("edited", second_version)
                old.send(signal.SIGTERM)
                wait(lambda: "is stopping" in old.output(), old.log_tail)
            assert old.wait(60) == 0, old.log_tail()
            for question in deployed:
                assert [provider.instructions[question, task][:5] for task in ("plan", "write")] == ["Study", "Brief"]

            check_before_deploy(running, second_version, edited(tmp_path / "third", NEW_MESSAGE))

            with requests_in_progress("failover", FAILOVER):
                cluster.kill_leader()

            with quiet(running, FAILOVER, "failed on attempt .*503", "failed: status 503"):
                provider.fails = lambda call: call[1] in LATE
                questions = customers.ask("outage")
                calls = [(question, topic) for question in questions for topic in LATE]
                wait(lambda: all(provider.failed[call] > 3 for call in calls), "the client's own retries are used up")
                provider.fails = lambda call: False
                customers.wait_for("draft", questions)

            # New requests fail in one of their parallel steps, and approved ones in their last step.
            with quiet(running, "KeyError: 'secret'"):
                assert worker.terminate() == 0, worker.log_tail()
                worker = running.start_worker("bad", edited(tmp_path / "bad", PROMPTS | BUGS))
                questions = customers.ask("bad")
                customers.approve(killed)
                assert set(customers.wait_for("failure", questions + killed)) == {"Something went wrong."}
                assert worker.terminate() == 0, worker.log_tail()
            with quiet(running):
                worker = running.start_worker("fixed", second_version)
                assert command(running, "retry", "--all") == {"changed": 2 * len(CUSTOMERS), "skipped": 0}
                customers.wait_for("draft", questions)
                customers.wait_for("report", killed)

            with quiet(running, AT_CAP):
                cap = round(charges(running)["acme"] + Decimal("0.02"), 2)  # covers some topics, but not the draft
                command(running, "limits", "set", "per-customer", "--key=acme", f"--limit={cap}")
                capped, *others = customers.ask("cap")
                assert customers.wait_for("failure", [capped]) == ["The account acme needs a top-up."]
                assert topics_read(capped) > 0
                assert charges(running)["acme"] <= cap
                customers.wait_for("draft", others)
            with quiet(running):
                command(running, "limits", "set", "per-customer", "--key=acme", "--limit=100")
                assert [customers.http.post(f"/customers/{name}/retry").json() for name in CUSTOMERS[::-1]] == [0, 0, 1]
                customers.wait_for("draft", [capped])
                customers.approve(question for question in customers.questions if question not in killed)
                reports = customers.wait_for("report", customers.questions)

            pages = {question: customers.send("GET", question) for question in customers.questions}
            assert customers.http.get("/customers/umbrella/requests/cap").status_code == 404
            assert worker.terminate() == 0, worker.log_tail()

        charged, estimated = charges(running), {name: Decimal(row["estimated"]) for name, row in spending().items()}
        published = re.findall(r"publishing '(.*)'", "".join(log.read_text() for log in running.logs))
        assert command(running, "failed") == []
        assert [row["name"] for row in command(running, "runs")] == ["research-service"]  # the others have ended

    # Every request was published once, with its reviewer's edit. Only the killed worker's open calls were repeated.
    assert reports == [f"A mock report on “{question}”. Checked." for question in pages]
    assert sorted(published) == sorted(reports)
    assert provider.answered == {(question, task): 1 for question in pages for task in ("plan", *TOPICS, "write")}
    assert provider.abandoned == dict.fromkeys(interrupted, 1)

    # Those calls are the estimates, and cover their part of the bill. The rest is exact.
    for name in CUSTOMERS:
        assert charged[name] - estimated[name] == provider.price_of_answers(name)
    assert provider.bill <= sum(charged.values())
    for question, page in pages.items():
        unanswered = estimated[question.partition("/")[0]] if question in killed else 0
        assert Decimal(page["cost"]) == provider.price_of_answers(question) + unanswered
        succeeded = [step for step in page["steps"] if step["state"] == "succeeded"]
        assert Counter("wait" if step["kind"] == "wait" else step["name"] for step in succeeded) == {
            "gpt-4o": len(TOPICS) + 2,
            "read": len(TOPICS),
            "wait": 1,
            "publish": 1,
        }


def test_page_of_make_service_shows_steps_and_cost_and_approves_and_cancels_requests(tmp_path):
    from playwright.sync_api import expect, sync_playwright

    from tests.console.screen import browser_path, launch

    if browser_path() is None:
        pytest.skip("no Chromium here; on Debian: apt-get install chromium")
    with PortBlock() as block, sync_playwright() as playwright:
        line = [sys.executable, "-m", "chaos.testbed.service", f"--port={block.ports[0]}"]
        launcher = Program("service", line, tmp_path / "log", environ=tree_environ())
        try:
            url = wait(lambda: re.search(r"(?s)Service: +(\S+).*Ctrl-C", launcher.output()), launcher.log_tail)[1]
            page = launch(playwright).new_page()
            page.set_default_timeout(60_000)
            page.goto(url)
            page.click("text=Ask")
            page.wait_for_selector("text=Edit and approve the draft")
            page.reload()
            expect(page.locator("#report")).to_have_value("A mock report on “What causes tides?”.")
            expect(page.locator("#steps li", has_text="step read: succeeded")).to_have_count(len(TOPICS))
            expect(page.locator("#cost")).to_have_text(re.compile(r"Cost so far: \$0\.02\d+"))
            page.fill("#report", "The moon.")
            with page.expect_response("**/requests/*"):  # a refresh keeps the edit
                pass
            page.click("#approve")
            page.wait_for_selector("text=Published")
            expect(page.locator("#report")).to_have_value("The moon.")
            page.click("text=Ask")
            page.click("#cancel")
            page.wait_for_selector("text=The request was cancelled.")
        finally:
            status = launcher.terminate()
    assert status == 0, launcher.log_tail()
