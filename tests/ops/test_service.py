"""Drive the service of sdk/examples/service as its customers do, through kills, deploys, an outage and a cap."""

import json
import re
import signal
import subprocess
import sys
from collections import Counter
from contextlib import contextmanager
from dataclasses import replace
from decimal import Decimal

import pytest

from chaos.harness.ports import PortBlock
from chaos.testbed.agent_provider import TOPICS, AgentProvider, prompt_of
from chaos.testbed.service import service
from ops.docgen.pages import DOCS
from tests.integration.support.doc_examples import blocks
from tests.ops.services import AT_CAP, Browser, Recording, charges, command, edited, quiet, wait
from tests.quiet import FAILOVER

CUSTOMERS = ("acme", "globex", "initech")
LATE = TOPICS[2:]  # an incident strikes when a request is reading these topics, and has read the others
PROMPTS = {'instructions="Take': 'instructions="Briefly: take', 'instructions="Study': 'instructions="Briefly: study'}
CHECKED = {"runstate.serve(": "runstate.serve(check_replay=True, "}
NEW_MESSAGE = {"writer.run(message.text": 'writer.run(f"Question: {message.text}"'}
BUGS = {
    "write(topic)": "write(topic)\n    if topic.startswith('causes') and '/bad' in topic: raise KeyError('secret')",
    '    print(f"publishing': "    raise KeyError('secret')\n    print(f\"publishing",
    'agent("readers"': 'agent("readers", backoff=runstate.Backoff(0.05, factor=1)',
    'agent("research"': 'agent("research", backoff=runstate.Backoff(0.05, factor=1)',
}


class RecordingProvider(Recording, AgentProvider):
    """Names a call `(question, task)`. The task is `plan`, a topic or `write`. Calls that `fails` selects get a 503."""

    def __init__(self):
        super().__init__()
        self.fails = lambda call: False
        self.failed, self.instructions = Counter(), {}

    def name_of(self, body):
        prompt = prompt_of(body)
        if body.get("tools"):
            return prompt, "plan" if body["input"][-1].get("role") == "user" else "write"
        topic, question = re.fullmatch(r"(\w+) for “(.*)”", prompt).groups()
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

    def streamed(self, question):
        """Return the sorted texts of the model calls that the page of an ended request shows."""
        parts = {}
        for data in re.findall(r"(?m)^data: (.*)", self.http.get(f"{self.path(question)}/stream").text):
            piece = json.loads(data)
            if piece.get("kind") == "model":
                parts[piece["part"]] = ("" if piece["reset"] else parts.get(piece["part"], "")) + piece["text"]
        return sorted(filter(None, parts.values()))

    def wait_for(self, field, questions):
        """Wait until the page of each question has the field, and return its values."""
        return [wait(lambda one=one: self.send("GET", one).get(field), f"{one}: {field}") for one in questions]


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

    def unfinished_readers():
        (readers,) = (row for row in command(running, "queues") if row["name"] == "readers")
        return readers["ready"] + readers["leased"]

    @contextmanager
    def requests_in_progress(request_id, *warns):
        """Run the block while each customer has finished steps and open calls. Earlier requests wait for approval."""
        with quiet(running, *warns):
            provider.holds = lambda call: call[1] in LATE
            questions = customers.ask(request_id)
            wait(lambda: len(provider.held) == len(CUSTOMERS) * len(LATE), "the late topics are being read")
            wait(lambda: unfinished_readers() == len(provider.held), "the early topics are recorded")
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

            # New requests fail in one of their sub-agents, and approved ones in their last step.
            with quiet(running, "KeyError: 'secret'"):
                assert worker.terminate() == 0, worker.log_tail()
                worker = running.start_worker("bad", edited(tmp_path / "bad", PROMPTS | BUGS))
                questions = customers.ask("bad")
                customers.approve(killed)
                assert set(customers.wait_for("failure", questions + killed)) == {"Something went wrong."}
                assert worker.terminate() == 0, worker.log_tail()
            with quiet(running):
                worker = running.start_worker("fixed", second_version)
                retried = command(running, "retry", "--all")
                # Each customer has two failed leads, and a failed reader.
                assert retried == {"changed": 2 * len(CUSTOMERS), "skipped": 0, "leftOut": len(CUSTOMERS)}
                customers.wait_for("draft", questions)
                customers.wait_for("report", killed)

            with quiet(running, AT_CAP):
                cap = round(charges(running)["acme"] + Decimal("0.02"), 2)  # covers some topics, but not the draft
                command(running, "limits", "set", "per-customer", "--key=acme", f"--limit={cap}")
                capped, *others = customers.ask("cap")
                assert customers.wait_for("failure", [capped]) == ["The account acme needs a top-up."]
                mail = f"mail to acme: We could not answer {capped!r}, because a spending limit was reached."
                wait(lambda: any(mail in log.read_text() for log in running.logs), "the hook tells the customer")
                assert any(provider.answered[capped, topic] for topic in TOPICS)
                assert charges(running)["acme"] <= cap
                customers.wait_for("draft", others)
            with quiet(running):
                command(running, "limits", "set", "per-customer", "--key=acme", "--limit=100")
                assert [customers.http.post(f"/customers/{name}/retry").json() for name in CUSTOMERS[::-1]] == [0, 0, 1]
                customers.wait_for("draft", [capped])
                customers.approve(question for question in customers.questions if question not in killed)
                reports = customers.wait_for("report", customers.questions)

            pages = {question: customers.send("GET", question) for question in customers.questions}
            streams = {question: customers.streamed(question) for question in customers.questions}
            assert customers.http.get("/customers/umbrella/requests/cap").status_code == 404
            assert worker.terminate() == 0, worker.log_tail()

        charged, estimated = charges(running), {name: Decimal(row["estimated"]) for name, row in spending().items()}
        published = re.findall(r"publishing '(.*)'", "".join(log.read_text() for log in running.logs))
        assert command(running, "failed") == []
        active = {row["name"] for row in command(running, "runs")}
        assert active == {"research-service", "chat", "runstate.hooks"}  # requests have ended

    # Every request was published once, with its reviewer's edit. Only the killed worker's open calls were repeated.
    assert reports == [f"A mock report on “{question}”. Checked." for question in pages]
    assert sorted(published) == sorted(reports)
    assert provider.answered == {(question, task): 1 for question in pages for task in ("plan", *TOPICS, "write")}
    assert provider.abandoned == dict.fromkeys(interrupted, 1)
    for question, texts in streams.items():
        notes = [f"Notes on: {topic} for “{question}”" for topic in TOPICS]
        assert texts == sorted([*notes, f"A mock report on “{question}”."])

    # Those calls are the estimates, and cover their part of the bill. The rest is exact.
    for name in CUSTOMERS:
        assert charged[name] - estimated[name] == provider.price_of_answers(name)
    assert provider.bill <= sum(charged.values())
    for question, page in pages.items():
        unanswered = estimated[question.partition("/")[0]] if question in killed else 0
        assert Decimal(page["cost"]) == provider.price_of_answers(question) + unanswered
        steps = [step["name"] for step in page["steps"] if step["state"] == "succeeded" and step["kind"] != "wait"]
        assert steps == ["load", "gpt-4o", "study", "gather:readers", "gpt-4o", "publish"]
