"""Tests for `Queue.job`, `Job.status` and `Job.cancel`."""

import asyncio
import copy
import threading
from dataclasses import astuple

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import ConfigError, JobStatus, NotFoundError, RateLimitError, TaskFailedError, UnavailableError, context
from runstate._core.identity.keys import hash_args
from runstate._core.session import cancellations
from runstate._core.transport.retrying import Transport
from tests.sdk.support.workers import serving


@pytest.fixture
def polls(monkeypatch):
    """The message IDs of each request for cancellations. The long poll is refused, and the first read fails."""
    seen, request = [], Transport.request

    async def record(self, method, path, body=None, **options):
        if path.endswith("/cancellations"):
            seen.append(body["messageIds"])
            if len(seen) == 1:
                raise UnavailableError("no leader", status=503)
        return await request(self, method, path, body, **options)

    async def refuse(*_, **__):
        raise RateLimitError("too many long polls", status=429)

    monkeypatch.setattr(Transport, "watch", refuse)
    monkeypatch.setattr(Transport, "request", record)
    monkeypatch.setattr(cancellations, "INTERVAL_SECONDS", 0.02)
    return seen


def test_cancelled_handler_gets_the_reason_before_its_renewal_and_can_be_retried(client, name, polls):
    signals, finish = {}, threading.Event()

    @client.queue(name, concurrency=2, lease="10m")
    def report(topic):
        signals[topic] = context().signal
        finish.wait(HANG_SECONDS)
        return "done"

    with serving(client):
        job, other = report.send("all"), report.send("other")
        eventually(
            lambda: len(signals) == 2 and any(len(ids) == 2 for ids in polls),
            what="one poll covers both jobs",
        )
        assert job.status().state == "running"
        status = job.cancel("the user closed the tab")
        assert (status.state, status.error) == ("cancelled", "the user closed the tab")
        eventually(signals["all"].is_set, what="the handler's signal is set")
        assert "the user closed the tab" in str(signals["all"].reason)
        assert not signals["other"].is_set()
        with pytest.raises(TaskFailedError, match="the user closed the tab") as caught:
            job.result()
        assert (caught.value.input, caught.value.__cause__) == ("all", None)
        finish.set()
        assert [job.retry().result(HANG_SECONDS), other.result(HANG_SECONDS)] == ["done", "done"]
        eventually(
            lambda: not client._space.leases.cancellations(client._space.id)._polling,
            what="the idle worker stops polling",
        )


def test_handles_follow_a_retry_to_the_latest_generation(client, name):
    queue, mailbox = client.queue(name), client.scope(client.run_id()).mailbox(name)
    job = queue.send("a")
    stale = [copy.copy(job) for _ in range(3)]
    mailbox.admit().delivery.reject("bad input")
    assert (job.status().state, job.status().error) == ("failed", "bad input")
    job.retry()
    mailbox.admit().delivery.retry(3600, "provider is down")
    statuses = [asyncio.run(stale[0].astatus()), stale[1].wake(), asyncio.run(stale[2].acancel("obsolete"))]
    assert [(each.id, each.state, each.attempt, each.error) for each in statuses] == [
        (job.id, "delayed", 1, "provider is down"),
        (job.id, "waiting", 1, "provider is down"),
        (job.id, "cancelled", 1, "obsolete"),
    ]


def test_status_of_each_failure_event_has_the_run_and_the_first_id(client, name):
    queue = client.queue(name)
    job = queue.send("a")
    first_id = job.id
    events = client.events(types=["task.failed"], after="start")
    for _ in range(3):
        client.scope(client.run_id()).mailbox(name).admit().delivery.reject("bad input")
        status = queue.job(next(events).job_id).status()
        assert (status.id, status.first_id, status.run_id) == (job.id, first_id, client.run_id())
        job.retry()


def test_status_has_the_key_and_the_fields_of_one_without_a_run_and_a_first_id(client, name):
    status = client.queue(name).send("a").status()
    built = JobStatus(status.id, "waiting", 0, None, None, None, None)
    assert (status, astuple(status), hash_args([status])) == (built, astuple(built), hash_args([built]))
    with pytest.raises(ConfigError, match="has no first_id, because it is a copy"):
        built.first_id  # noqa: B018


def test_handle_rejects_an_unknown_job_and_one_of_another_queue(client, name):
    job = client.queue(name).send("a", delay="1h")
    wrong = client.queue("other").job(job.id)
    for method in (wrong.cancel, wrong.wake, wrong.status, wrong.retry, wrong.result):
        with pytest.raises(NotFoundError, match="not to 'other'"):
            method()
    with pytest.raises(NotFoundError, match="the ID is wrong"):
        client.queue(name).job("tsk_0").cancel()
    assert client.queue(name).job(job.id).status().state == "delayed"


def test_events_are_those_of_the_handler_until_the_job_ends(client, name):
    resume = threading.Event()

    @client.queue(name)
    def read(pages):
        client.emit("progress", {"page": 0})
        resume.wait(HANG_SECONDS)
        for page in range(1, pages):
            client.emit("progress", {"page": page})

    job = read.send(120)  # more than a page of events
    with serving(client):
        live = job.events()
        first = next(live)
        client.emit("progress", {"page": "not of this job"})
        resume.set()
        assert [event.data["page"] for event in (first, *live)] == list(range(120))
    assert job.status().state == "succeeded"
    assert [event.data["page"] for event in read.job(job.id).events()] == list(range(120))
    assert [event.data["page"] for event in job.events(after=first.cursor)] == list(range(1, 120))


def test_events_end_when_the_run_of_a_waiting_job_is_stopped(client, name):
    async def main():
        request = client.child("request")
        job = await request.queue(name).asend(1)
        reading = asyncio.ensure_future(anext(job.aevents(), "ended"))
        assert not (await asyncio.wait([reading], timeout=0.05))[0]
        await request.astop()
        assert await asyncio.wait_for(reading, BEFORE_EXPIRY_SECONDS) == "ended"

    asyncio.run(main())
