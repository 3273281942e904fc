"""A service without durable jobs keeps working through kills, deploys and an upgrade."""

import json
import os
import re
import shutil
import signal
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from decimal import Decimal

import httpx
import pytest

from chaos.harness.cluster import OPERATOR_KEY, Cluster
from chaos.harness.ports import PortBlock
from chaos.harness.waiting import eventually
from chaos.testbed.gather_service.provider import GATHER_SERVICE, ResearchProvider
from chaos.testbed.service import Service, service
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL, LOWEST_SERVED_LEVEL
from tests.integration.operations.test_upgrade import THIS, baseline, give, supported_levels
from tests.ops.services import AT_CAP, Browser, Recording, charges, command, quiet, wait
from tests.quiet import FAILOVER

PER_PARTITION = 4  # of the queue "steps"
REQUEST_CAP = Decimal("0.50")
CUSTOMER_CAP = Decimal("0.05")  # less than two reports
RESERVATION_MAX = Decimal("0.01")
MOVED = "once: .* in another directory"  # the bad deploy is an edited copy of the example
BAD_DEPLOY_REQUESTS = int(os.environ.get("BAD_DEPLOY_REQUESTS", "10"))  # 200 take minutes at the example's rate limits
# For each function of jobs.py, when it fails in the bad deploy. Of a request's six steps, three fail or are cancelled.
BUGS = {
    "plan": "'/plan' in question.text",
    "read": "'/read' in step.question.text and step.topic in ('history', 'models', 'disputes')",
    "write_report": "'/write_report' in question.text",
}


class RecordingProvider(Recording, ResearchProvider):
    def name_of(self, body):
        return body["input"]

    def behavior_for(self, body, behavior):
        question = body["input"].rpartition("Question: ")[2]
        behavior = replace(super().behavior_for(body, behavior), payers=(question, question.partition("/")[0]))
        if body["input"].startswith("List") and question.endswith("/endless"):
            return replace(behavior, text="\n".join(f"topic {number}" for number in range(150)))
        return behavior


class Customers(Browser):
    """Does what the page does: retry each request, and reconnect a stream that ends early."""

    def __init__(self, url):
        super().__init__(url)
        self.threads = ThreadPoolExecutor(64)
        self.outcomes, self.progress = {}, {}

    def ask(self, question):
        self.send("PUT", question, json={"text": question})
        self.outcomes[question] = self.threads.submit(self.follow, question)

    def approve(self, question):
        self.send("POST", question, "/approval")

    def follow(self, question, *, past_failures=False):
        while not self.http.is_closed:
            try:
                with self.http.stream("GET", self.path(question) + "/events") as response:
                    for line in response.iter_lines():
                        if line.startswith("data: "):
                            update = json.loads(line.removeprefix("data: "))
                            if "text" in update:
                                self.progress[question] = update["text"]
                            elif not (past_failures and "failure" in update):
                                return update
            except httpx.TransportError:
                pass
            time.sleep(0.5)
        return None


@pytest.mark.timeout(600)
def test_three_customers_through_a_worker_kill_a_redeploy_and_a_leader_kill():
    provider = RecordingProvider()
    large = [f"large/{number}" for number in range(12)]
    capped = [f"capped/{number}" for number in range(3)]
    expected = (AT_CAP, FAILOVER, "returning job .* to queue")

    def count(task):
        return sum(prompt.startswith(task) for prompt in list(provider.answered))

    with (
        PortBlock() as block,
        service(provider, block.ports[0], GATHER_SERVICE) as (cluster, running),
        quiet(running, *expected),
    ):
        worker, web = running.start_worker("first"), running.start_web()
        customers = Customers(running.url)
        with customers.http:
            # The large customer's backlog is stuck after three steps, and the small customer still gets a report.
            provider.holds = lambda prompt: re.match("(?s)Take.*large/", prompt) and count("Take") >= 3
            for question in large:
                customers.ask(question)
            wait(lambda: len(provider.held) == PER_PARTITION and count("List") == 10, "the backlog is stuck")
            customers.ask("small/early")
            wait(lambda: customers.progress.get("small/early") == "Waiting for approval", "the notes are taken")
            customers.approve("small/early")
            assert "small/early" in customers.outcomes["small/early"].result(120)["report"]

            # The worker is killed with ten plans and some steps finished, and four paid calls in progress.
            interrupted = set(provider.held)
            assert len(interrupted) == PER_PARTITION
            worker.kill()
            wait(lambda: not provider.held, "the provider notices")
            worker = running.start_worker("second")
            command(running, "limits", "set", "per-customer", "--key", "capped", "--limit", str(CUSTOMER_CAP))
            for question in (*capped, "large/endless", large[0]):  # the last is a retried web request
                customers.ask(question)

            # The redeploy replaces the worker while it has calls in progress, and the front end with its streams open.
            wait(lambda: len(provider.held) == PER_PARTITION, "the leases expire")
            replacement = running.start_worker("third")
            worker.send(signal.SIGTERM)
            wait(lambda: "is stopping" in worker.output(), worker.log_tail)
            provider.holds = lambda prompt: prompt.startswith("Write")
            web.terminate()
            running.start_web("new web")
            assert worker.wait(60) == 0, worker.log_tail()

            # The leader is killed while reports are being written.
            customers.ask("small/late")
            for question in (*large, *capped, "small/late"):
                customers.approve(question)
            wait(lambda: len(provider.held) >= 3, "reports are being written")
            cluster.kill_leader()
            provider.holds = lambda prompt: False
            outcomes = {question: outcome.result(180) for question, outcome in customers.outcomes.items()}

            assert customers.http.get("/customers/small/requests/0/events").status_code == 404
            assert replacement.terminate() == 0, replacement.log_tail()

        charged = charges(running)

    for question in (*large, "small/late"):
        assert question in outcomes[question].get("report", ""), outcomes[question]

    # Only calls that were still in progress are repeated.
    assert set(provider.answered.values()) == {1}
    assert interrupted <= set(provider.abandoned) & set(provider.answered)
    assert not [prompt for prompt in set(provider.abandoned) - interrupted if not re.search("capped|endless", prompt)]

    # Each cap was reached, and held.
    assert outcomes["large/endless"] == {"failure": "The request has reached its spending limit."}
    assert REQUEST_CAP - 10 * RESERVATION_MAX < provider.bills["large/endless"] <= REQUEST_CAP
    assert sum(outcomes[question] == {"failure": "The account capped needs a top-up."} for question in capped) >= 2
    assert 0 < provider.bills["capped"] <= charged["capped"] <= CUSTOMER_CAP

    # A call that ended without a response is charged its reservation, and every other call its price.
    assert charged["small"] == provider.bills["small"]
    assert 0 < charged["large"] - provider.bills["large"] < provider.abandoned.total() * RESERVATION_MAX


@pytest.mark.timeout(600)
def test_the_released_service_keeps_running_while_its_cluster_is_upgraded_and_raised(tmp_path):
    released, names = baseline(LOWEST_SERVED_LEVEL), ("acme", "globex")
    with RecordingProvider() as provider, Cluster(tmp_path) as cluster, PortBlock() as block, ExitStack() as cleanup:
        for node in cluster.nodes:
            node.tree, node.command = released
        environment = cluster.start().space().environ() | {"RUNSTATE_OPERATOR_KEY": OPERATOR_KEY}
        wait(lambda: supported_levels(cluster) == [LOWEST_SERVED_LEVEL] * 3, "three released nodes")
        running = Service(environment, tmp_path, provider, block.ports[0], cleanup, released.tree, GATHER_SERVICE)
        cluster.programs += [running.start_worker("worker"), running.start_web()]
        customers = Customers(running.url)
        cleanup.enter_context(customers.http)

        @contextmanager
        def requests_in_progress(request_id):
            """Give each customer paid calls in progress and queued steps. Earlier requests wait for approval."""
            questions = [f"{name}/{request_id}" for name in names]
            provider.holds = lambda prompt: prompt.startswith("Take")
            for question in questions:
                customers.ask(question)
            wait(lambda: len(provider.held) == len(names) * PER_PARTITION, "steps are running")
            yield
            provider.holds = lambda prompt: False
            wait(lambda: {*map(customers.progress.get, questions)} == {"Waiting for approval"}, "the notes are taken")

        for node in [*cluster.followers(), cluster.leader()]:
            with requests_in_progress(node.id):
                give(cluster, node, THIS)
        wait(lambda: command(running, "cluster", "feature-level")["featureLevel"] == FEATURE_LEVEL, "the raise")
        customers.ask("acme/afterwards")
        for question, outcome in customers.outcomes.items():
            customers.approve(question)
            assert question in outcome.result(120).get("report", ""), outcome.result()

        assert charges(running) == {name: provider.bills[name] for name in names}
        assert set(provider.answered.values()) == {1}
        assert not provider.abandoned
        assert len(set(cluster.digests().values())) == 1


@pytest.fixture(scope="module")
def deployment():
    """A node and a front end without workers. Each test has its own customers, and leaves no failed job."""
    provider = RecordingProvider()
    with PortBlock() as block, service(provider, block.ports[0], GATHER_SERVICE, nodes=1) as (_, running):
        with quiet(running):
            running.start_web()
        customers = Customers(running.url)
        with customers.http:
            yield provider, running, customers


@contextmanager
def serving(running, name, examples=None, warns=()):
    with quiet(running, *warns):
        program = running.start_worker(name, examples)
        try:
            yield
        finally:
            program.terminate()


def with_bugs(directory):
    """Copy the example into the directory, and make the functions of `BUGS` fail before their paid call."""
    jobs = shutil.copytree(GATHER_SERVICE / "service", directory / "service") / "jobs.py"
    text = jobs.read_text().replace("concurrency=", "backoff=0.1, concurrency=")  # the default takes 15 seconds
    for name, condition in BUGS.items():
        text, count = re.subn(rf"async def {name}\(.*\n", rf"\g<0>    if {condition}: raise KeyError('secret')\n", text)
        assert count == 1, name
    jobs.write_text(text)
    return directory


def failed_requests(running, *filters):
    """Return the questions of the failed requests that can be retried."""
    rows = command(running, "failed", "--queue=research", "--limit=1000", *filters)
    return {row["runKey"] for row in rows if row["retryable"]}


def assert_each_call_was_paid_once(provider, running, questions):
    answered = {prompt: count for prompt, count in provider.answered.items() if prompt.endswith(tuple(questions))}
    assert Counter(answered.values()) == {1: 8 * len(questions)}  # a plan, six steps and a report
    names, charged = {question.partition("/")[0] for question in questions}, charges(running)
    assert {name: charged[name] for name in names} == {name: provider.bills[name] for name in names}


@contextmanager
def retry_by_command(running, _):
    yield lambda: command(running, "retry", "--all")


@contextmanager
def retry_in_console(running, watched_path):
    """Also keep a customer's page open, from the failure to the report."""
    from playwright.sync_api import expect, sync_playwright

    from tests.console.screen import browser_path, launch, screen

    if browser_path() is None:
        pytest.skip("no Chromium here; on Debian: apt-get install chromium")
    node = running.environment["RUNSTATE_ENDPOINTS"].split(",")[0]
    with sync_playwright() as playwright, launch(playwright) as browser, screen(browser, node) as console:
        page = browser.new_page()

        def retry():
            page.goto(f"{running.url}/#{watched_path}")
            expect(page.locator("#progress")).to_have_text("Something went wrong.")
            console.sign_in(running.environment["RUNSTATE_API_KEY"])
            console.button("Retry all…").click()
            console.dialog_button("Retry all").click()
            console.expect_toast("jobs retried")

        yield retry
        expect(page.locator("#report")).to_contain_text("A mock report")


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("remedy", [retry_by_command, retry_in_console])
def test_one_retry_finishes_every_request_that_a_bad_deploy_failed(deployment, remedy, tmp_path):
    provider, running, customers = deployment
    causes = ("read", "plan", "read", "write_report")
    questions = [f"{remedy.__name__}{n % 3}/{causes[n % 4]}-{n}" for n in range(BAD_DEPLOY_REQUESTS)]
    watched, seconds = questions[::5], 120 + 3 * len(questions)

    with remedy(running, customers.path(watched[0])) as retry:
        with serving(running, "bad deploy", with_bugs(tmp_path), warns=["KeyError: 'secret'", MOVED]):
            for question in questions:
                customers.send("PUT", question, json={"text": question})
                if "write_report" in question:
                    customers.approve(question)
            for outcome in customers.threads.map(customers.follow, watched, timeout=seconds):
                assert outcome == {"failure": "Something went wrong."}
            eventually(lambda: failed_requests(running) == {*questions}, within_seconds=seconds, what="all have failed")

        with serving(running, "fix", warns=[MOVED]):
            still_open = [customers.threads.submit(customers.follow, one, past_failures=True) for one in watched]
            retry()
            # The service has stored only the ID of each request's first job.
            eventually(
                lambda: customers.progress.get(watched[0]) == "Waiting for approval",
                within_seconds=seconds,
                what="the retry's events arrive",
            )
            for question in questions:
                customers.approve(question)
            outcomes = list(customers.threads.map(customers.follow, questions, timeout=seconds))

        for question, outcome in zip(questions, outcomes, strict=True):
            assert f"“{question}”" in outcome.get("report", ""), (question, outcome)
        assert [stream.result(60) for stream in still_open] == outcomes[::5]
    assert command(running, "failed") == []
    assert_each_call_was_paid_once(provider, running, questions)


@pytest.mark.timeout(600)
def test_a_top_up_and_a_retry_finish_only_that_customers_requests(deployment):
    provider, running, customers = deployment
    limits = {"acme": "0.02", "globex": "0"}  # reached in a step, and in the plan
    questions = ["acme/1", "acme/2", "globex/1"]

    def set_limit(name, limit):
        command(running, "limits", "set", "per-customer", "--key", name, "--limit", limit)

    with serving(running, "top-up", warns=[AT_CAP]):
        customers.ask("initech/1")  # the first call creates the budget
        wait(lambda: customers.progress.get("initech/1") == "Waiting for approval", "the notes are taken")
        for name, limit in limits.items():
            set_limit(name, limit)
        for question in questions:
            customers.ask(question)
            customers.approve(question)
        for question in questions:
            expected = f"The account {question.partition('/')[0]} needs a top-up."
            assert customers.outcomes[question].result(120) == {"failure": expected}

        set_limit("acme", "1")
        assert customers.http.post("/customers/acme/retry").json() == 2
        assert all("report" in customers.follow(question) for question in questions[:2])
        assert failed_requests(running) == failed_requests(running, "--tag=customer=globex") == {"globex/1"}

        set_limit("globex", "1")
        assert command(running, "retry", "--all", "--tag=customer=globex") == {"changed": 1, "skipped": 0}
        assert "report" in customers.follow("globex/1")
    assert command(running, "failed") == []
    assert_each_call_was_paid_once(provider, running, questions)
