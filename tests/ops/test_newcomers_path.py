"""Follow the README and the six pages that it leads to, in order, on one cluster and in one space.

Other tests run each page in a space of its own, where it cannot conflict with an earlier page. Here the queues,
budgets, jobs and workers of the earlier pages are still there.
"""

import re
import shutil
import sys
from collections import defaultdict
from contextlib import ExitStack, closing
from dataclasses import replace
from decimal import Decimal

import pytest

from chaos.harness.builds import ROOT
from chaos.harness.ports import PortBlock
from chaos.harness.processes import Program
from chaos.testbed.agent_provider import AgentProvider, prompt_of
from chaos.testbed.service import service
from ops.docgen.pages import DOCS
from tests.frameworks.test_first_agents import for_the_lead
from tests.integration.support.doc_examples import blocks, reader
from tests.ops.services import Browser, command, quiet, wait
from tests.quiet import MOCK_HOST, assert_quiet, showing_warnings

README = ROOT / "README.md"
PATH = [DOCS / f"{name}.md" for name in ("quickstart", "durable", "subagents", "messages", "streaming", "service")]
# The limit in `Meter("openai", rpm=500, budget="5")`, or in its TypeScript form.
LIMIT = re.compile(r"""Meter\(\s*["']openai["'][^()]*?\bbudget(?:=|: )["']?([\d.]+)""")
SHIPPED = "The order has shipped."


class PathProvider(AgentProvider):
    """Also plays the clerk and the manager, which answer with the result of their tool."""

    def behavior_for(self, body, behavior):
        match [tool["name"] for tool in body.get("tools", [])], prompt_of(body):
            case ["look_up"], _:
                return behavior
            case ["delegate"], "Where is order 17?":
                return replace(behavior, tool_arguments={"tickets": ["Where is order 18?", "Where is order 19?"]})
        return super().behavior_for(body, behavior)


class Newcomer:
    """Saves all programs in one directory, and runs them in the run `default`."""

    def __init__(self, running, directory, cleanup):
        self.running = running
        self.directory = directory
        self.cleanup = cleanup
        self.programs = []

    def save(self, *programs):
        for block in programs:
            (self.directory / block.file).write_text(block.text)

    def start(self, block, typed=""):
        self.save(block)
        line = [shutil.which("bash"), "-c", 'exec "$0" "$1" <<< "$2"', sys.executable, block.file, typed]
        environ = showing_warnings(reader(self.running.environ, "default"))
        log = self.directory / f"{len(self.programs)}.log"
        self.programs.append(self.cleanup.enter_context(closing(Program(block.file, line, log, environ=environ))))
        return self.programs[-1]

    def run(self, block, typed=""):
        """Return the lines that a program prints, without its warnings."""
        program = self.start(block, typed)
        wait(lambda: not program.alive or "ConflictError" in program.output(), program.log_tail)
        assert program.status == 0, program.log_tail()
        return [line for line in program.output().splitlines() if not re.search(MOCK_HOST, line)]


def programs_of(page):
    return [block for block in blocks(page) if block.language == "python"]


def follow_readme(newcomer):
    agent, batch, _ = programs_of(README)
    assert newcomer.run(agent, typed="y")[-1] == "Send it? [y/n] Notes on: Answer this ticket: Where is order 17?"
    (newcomer.directory / "tickets.txt").write_text("Help!")
    assert newcomer.run(batch) == ["Help! Notes on: Is this urgent? Say yes or no: Help!"]


def follow_quickstart(newcomer):
    (refund,) = programs_of(DOCS / "quickstart.md")
    first = newcomer.start(refund)
    (question,) = wait(lambda: command(newcomer.running, "questions"), first.log_tail)
    wait(lambda: not any(queue["leased"] for queue in command(newcomer.running, "queues")), "the job has paused")
    first.kill()
    assert first.output() == "calling the model\n"
    command(newcomer.running, "answer", question["id"], "true")
    assert newcomer.run(refund) == ["refunded $12"]


def follow_durable_and_subagents(newcomer):
    """Return the last worker, which the pages leave running."""
    support, worker, producer = programs_of(DOCS / "durable.md")
    newcomer.save(support)
    first_worker = newcomer.start(worker)
    assert newcomer.run(producer) == [SHIPPED]

    (lead,) = programs_of(DOCS / "subagents.md")
    newcomer.save(lead)
    assert first_worker.alive, first_worker.log_tail()
    assert first_worker.terminate() == 0
    second_worker = newcomer.start(for_the_lead(worker))
    (answer,) = newcomer.run(for_the_lead(producer))
    assert answer.count(SHIPPED) == 2
    return second_worker


def follow_messages(newcomer):
    (discount,) = programs_of(DOCS / "messages.md")
    for _ in range(2):  # a stored job would have no question to wait for
        assert newcomer.run(discount) == discount.printed.splitlines()


def follow_streaming(newcomer):
    chat, watch, routes = programs_of(DOCS / "streaming.md")
    newcomer.save(chat)
    texts = defaultdict(str)
    for line in newcomer.run(watch):
        queue, _, text = line.partition(" ")
        texts[queue] += text
    assert list(texts) == ["geographers", "comparisons"]
    assert sorted(re.findall("Nile|Amazon", texts["geographers"])) == ["Amazon", "Nile"]
    assert texts["comparisons"] == "Notes on: Compare: ['Notes on: The Nile', 'Notes on: The Amazon']"
    assert newcomer.run(routes) == []


def follow_service(running):
    customer = Browser(running.url)
    with quiet(running), customer.http:
        running.start_worker("worker")
        running.start_web()
        customer.send("PUT", "acme/1", json={"text": "What causes tides?"})
        draft = wait(lambda: customer.send("GET", "acme/1")["draft"], "the draft")
        assert draft == "A mock report on “What causes tides?”."
        customer.send("POST", "acme/1", "/approval", json={"text": "The Moon."})
        assert wait(lambda: customer.send("GET", "acme/1").get("report"), "the report") == "The Moon."
        return Decimal(customer.send("GET", "acme/1")["cost"])


@pytest.mark.timeout(600)
def test_pages_run_in_order_in_one_space(tmp_path):
    provider = PathProvider()
    with PortBlock() as block, service(provider, block.ports[0], nodes=1) as (_, running), ExitStack() as cleanup:
        newcomer = Newcomer(running, tmp_path, cleanup)
        follow_readme(newcomer)
        follow_quickstart(newcomer)
        worker = follow_durable_and_subagents(newcomer)
        follow_messages(newcomer)
        follow_streaming(newcomer)
        bill_of_pages = provider.bill
        assert follow_service(running) == provider.bill - bill_of_pages
        assert worker.alive, "a page has ended the run of an earlier page"
        assert command(running, "failed") == []
        for program in newcomer.programs:
            assert_quiet(program.output(), MOCK_HOST)


def test_no_page_uses_the_queue_of_another():
    """A worker that an earlier page has left running would take the later page's jobs."""
    pages = defaultdict(set)
    for page in (README, *PATH):
        for queue in re.findall(r"""runstate\.agent\(["'](\w+)""", page.read_text(encoding="utf-8")):
            pages[queue].add(page.name)
    assert {queue: names for queue, names in pages.items() if len(names) > 1} == {}


def test_all_pages_give_the_budget_the_same_limit():
    """The cluster stores the first limit, and then refuses each call of a meter that declares another."""
    limits = {
        (page.relative_to(ROOT).as_posix(), limit)
        for page in (README, *DOCS.rglob("*.md"))
        for limit in LIMIT.findall(page.read_text(encoding="utf-8"))
    }
    assert ("README.md", "5") in limits
    assert sorted((page, limit) for page, limit in limits if limit != "5") == []
