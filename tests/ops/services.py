"""Drive a service as its customers and its operator do. A question is `CUSTOMER/ID`, and so names its request."""

import asyncio
import json
import shutil
from collections import Counter
from contextlib import contextmanager
from decimal import Decimal

import httpx

from chaos.harness.builds import ROOT
from chaos.harness.waiting import eventually
from chaos.testbed.llm_provider import Provider
from tests.api.support import cli
from tests.quiet import assert_quiet, showing_warnings

AT_CAP = r"failed on attempt .*BudgetExceededError"


class Recording(Provider):
    """Records each call's outcome under its `name_of(body)`, and delays the responses that `holds` selects."""

    def __init__(self):
        super().__init__()
        self.holds = lambda prompt: False
        self.held, self.answered, self.abandoned = set(), Counter(), Counter()

    async def generate(self, body, behavior):
        prompt = self.name_of(body)
        try:
            while self.holds(prompt):
                self.held.add(prompt)
                await asyncio.sleep(0.02)
        except asyncio.CancelledError:
            self.abandoned[prompt] += 1
            raise
        finally:
            self.held.discard(prompt)
        self.answered[prompt] += 1


class Browser:
    """Sends a request again after an outage, as the page does."""

    def __init__(self, url):
        self.http = httpx.Client(base_url=url, timeout=120, trust_env=False)

    def send(self, method, question, suffix="", **options):
        def accepted():
            response = self.http.request(method, self.path(question) + suffix, **options)
            assert response.status_code in (200 if method == "GET" else 202, 503), response.text
            return response.is_success and response

        return eventually(accepted, within_seconds=60, what=f"{method} {question}").json()

    def path(self, question):
        return "/customers/{}/requests/{}".format(*question.split("/"))


def edited(directory, edits):
    """Copy the example into the directory, and edit its jobs.py."""
    jobs = shutil.copytree(ROOT / "sdk/examples/service", directory / "service") / "jobs.py"
    text = jobs.read_text()
    for old, new in edits.items():
        assert text.count(old) == 1, old
        text = text.replace(old, new)
    jobs.write_text(text)
    return directory


def wait(condition, what):
    return eventually(condition, within_seconds=120, what=what)


@contextmanager
def quiet(running, *expected):
    """Fail if a process of the service logs another warning during the block."""
    running.environ = showing_warnings(running.environ)
    before = {log: log.stat().st_size for log in running.logs}
    yield
    for log in running.logs:
        assert_quiet(log.read_bytes()[before.get(log, 0) :].decode(errors="replace"), *expected)


def command(running, *arguments):
    done = cli.run(running.directory, *arguments, "--json", environ=dict(running.environment))
    assert done.status == 0, done.err
    return json.loads(done.out)


def charges(running):
    """Wait until all calls are settled, and return what each customer was charged."""

    def settled_keys():
        keys = command(running, "limits", "keys", "per-customer")
        return all(Decimal(key["reserved"]) == 0 for key in keys) and keys

    return {key["key"]: Decimal(key["spent"]) for key in wait(settled_keys, "all calls are settled")}
