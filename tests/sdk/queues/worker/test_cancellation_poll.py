"""One long poll replaces the periodic reads of a client's deliveries and runs."""

import json
import time

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import context
from runstate._core.session import cancellations
from runstate._core.transport.http import SHED_CODE, HttpClient, Response
from runstate.runs import run
from runstate.testing import server
from tests.sdk.support.workers import serving


class Checks:
    """The long polls and periodic reads of all clients."""

    def __init__(self):
        self.polls = []
        self.reads = []
        self.refuses = False

    def wait_for_poll(self, jobs):
        eventually(
            lambda: self.polls and len(self.polls[-1]["messageIds"]) == jobs and self.polls[-1]["scopeIds"],
            within_seconds=BEFORE_EXPIRY_SECONDS,
            what=f"one poll covers {jobs} jobs and their run",
        )


@pytest.fixture
def checks(monkeypatch):
    seen = Checks()
    send = HttpClient.send

    async def record(self, method, url, target, headers, data, *rest, **options):
        if target.endswith("/work/watch"):
            seen.polls.append(json.loads(data))
            if seen.refuses:
                return Response(429, {"Connection": "close"}, {"error": {"code": SHED_CODE, "message": "full"}})
        elif target.endswith("/cancellations") or (method == "GET" and "/scopes/" in target):
            seen.reads.append(target)
        return await send(self, method, url, target, headers, data, *rest, **options)

    monkeypatch.setattr(HttpClient, "send", record)
    monkeypatch.setattr(cancellations, "INTERVAL_SECONDS", 0.02)
    monkeypatch.setattr(cancellations, "REPLACE_SECONDS", 0)
    monkeypatch.setattr(run, "POLL_INTERVAL_SECONDS", 0.05)
    return seen


def waiting_queue(client, name):
    """Return a queue whose jobs wait for their signals, and the reasons that they got. Numbered jobs are short."""
    reasons = {}

    @client.queue(name, concurrency=8, lease="10m")
    def think(topic):
        if isinstance(topic, int):
            time.sleep(0.05)
        else:
            eventually(context().signal.is_set, what="the signal")
            reasons[topic] = str(context().signal.reason)

    return think, reasons


def reason_of(reasons, topic):
    return eventually(lambda: reasons.get(topic), within_seconds=BEFORE_EXPIRY_SECONDS, what="the handler's signal")


def test_poll_takes_in_a_later_job_and_reports_a_cancellation_and_a_stop(client, name, checks):
    think, reasons = waiting_queue(client, name)
    with serving(client):
        think.send("first")
        checks.wait_for_poll(jobs=1)
        later = think.send("later")
        checks.wait_for_poll(jobs=2)
        checks.reads.clear()
        later.cancel("the user left")
        assert "the user left" in reason_of(reasons, "later")
        checks.wait_for_poll(jobs=1)
        assert (checks.reads, list(reasons)) == ([], ["later"])
        client.run(id=checks.polls[-1]["scopeIds"][0]).stop()
        assert "cancelled" in reason_of(reasons, "first").lower()


def test_short_jobs_do_not_restart_the_poll(client, name, checks, monkeypatch):
    think, reasons = waiting_queue(client, name)
    with serving(client):
        job = think.send("long")
        checks.wait_for_poll(jobs=1)
        monkeypatch.setattr(cancellations, "REPLACE_SECONDS", HANG_SECONDS)
        checks.polls.clear()
        for short in [think.send(number) for number in range(50)]:
            short.result(HANG_SECONDS)
        assert checks.polls == []
        job.cancel("the user left")
        assert "the user left" in reason_of(reasons, "long")


def test_poll_reports_a_stop_to_a_call_without_a_lease(client, name, checks):
    @client.limit(name, max=9, per="hour")
    def search():
        checks.wait_for_poll(jobs=0)
        checks.reads.clear()
        client.scope(context().run.id).cancel()
        return eventually(lambda: context().signal.reason, within_seconds=BEFORE_EXPIRY_SECONDS, what="the signal")

    assert (str(search()), checks.reads) == ("it is cancelled", [])


def test_client_whose_poll_is_refused_reads_periodically(name, checks):
    checks.refuses = True
    with server() as local, local.client() as client:
        think, reasons = waiting_queue(client, name)
        with serving(client):
            job = think.send("long")
            eventually(lambda: sum("/scopes/" in read for read in checks.reads) >= 5, what="reads of the run")
            job.cancel("the user left")
            assert "the user left" in reason_of(reasons, "long")
    assert len(checks.polls) == 1
