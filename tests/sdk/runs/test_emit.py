"""Tests for application events and for resuming `events`."""

import asyncio
import contextvars
from dataclasses import dataclass
from datetime import date
from itertools import islice
from types import MappingProxyType

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate import ConfigError, LeaseLostError, Runstate, ValidationError, context, use
from runstate.testing import server
from tests.sdk.support.settings import options
from tests.sdk.support.workers import serving


@dataclass
class Progress:
    read: int
    since: date


def test_reader_gets_emitted_events_and_resumes_after_a_cursor(client):
    events = client.events()
    cursor = client.emit("progress", MappingProxyType({"text": "3 of 8 read"}))
    first = next(events)
    assert (first.id, first.type, first.data, first.job_id) == (cursor, "progress", {"text": "3 of 8 read"}, None)
    asyncio.run(client.aemit("progress", Progress(4, date(2026, 1, 2))))
    assert (first.cursor, first.run_id) == (cursor, client.run_id())
    assert next(client.events(after=cursor)).data == {"read": 4, "since": "2026-01-02"}


def test_late_reader_starts_at_the_oldest_event_of_its_run(client):
    request = client.child(key="request")
    client.emit("progress", {"other": True})
    with use(request):
        client.emit("progress")

    async def main():
        events = request.aevents(types="progress", after="start")
        assert (await anext(events)).data == {}
        await request.aemit("progress", {"data": 1})
        assert (await anext(events)).data == {"data": 1}

    asyncio.run(main())


@pytest.mark.parametrize("is_async", [False, True])
def test_reader_from_the_start_warns_once_if_its_run_has_lost_events(caplog, is_async):
    def read(run, count):
        async def aread():
            events = run.aevents(types="text", after="start")
            return [await anext(events) for _ in range(count)]

        events = asyncio.run(aread()) if is_async else islice(run.events(types="text", after="start"), count)
        return "".join(event.data["text"] for event in events)

    with server() as own, own.client(run="chat") as client:
        turn = client.child(key="turn")
        turn.emit("text", {"text": "Do not "})
        assert (read(turn, 1), caplog.messages) == ("Do not ", [])
        own.advance("8d")
        later = client.child(key="later")
        later.emit("text", {"text": "Hello."})
        assert (read(later, 1), caplog.messages) == ("Hello.", [])
        turn.emit("text", {"text": "send "})
        turn.emit("text", {"text": "the money."})
        assert read(turn, 2) == "send the money."
        (warning,) = caplog.messages
        assert all(part in warning for part in (f"run {turn.run_id()}", "job.stream()", "eventCount"))


def test_reader_warns_if_other_runs_have_pushed_out_its_start(shared_cluster, caplog):
    async def main(client):
        turn = client.child(key="turn")
        others = client.child(key="others")
        await turn.aemit("text", {"text": "Do not "})
        await asyncio.gather(*(others.aemit("text", {"text": "word "}) for _ in range(900)))
        await turn.aemit("text", {"text": "send the money."})
        later = client.child(key="later")
        await later.aemit("text", {"text": "Hello."})
        assert (await anext(later.aevents(types="text", after="start"))).data == {"text": "Hello."}
        assert (await anext(turn.aevents(types="text", after="start"))).data == {"text": "send the money."}
        return await turn.arun_id()

    space = shared_cluster.space("small")
    shared_cluster.nodes[0].operator_call("PATCH", f"/spaces/{space.id}", {"settings": {"eventCount": 300}})
    with Runstate(**options(space, run="chat")) as client:
        run_id = asyncio.run(main(client))
    (warning,) = (message for message in caplog.messages if "may have missed events" in message)
    assert run_id in warning


def test_reader_that_did_not_ask_for_the_start_does_not_warn(caplog):
    with server() as own, own.client(run="chat") as client:
        client.emit("text", {"text": "Do not "})
        own.advance("8d")
        events = client.events(types="text")
        cursor = client.emit("text", {"text": "send "})
        client.emit("text", {"text": "the money."})
        assert next(events).data == {"text": "send "}
        assert next(client.events(after=cursor)).data == {"text": "the money."}
        assert client.events.list()["incomplete"]
    assert caplog.messages == []


def test_event_names_its_job_only_during_the_attempt_and_in_its_space(client, name):
    saved, events = [], client.events(types="progress")
    with server() as elsewhere:
        other = elsewhere.client()

        @client.queue(name)
        def read(number):
            client.emit("progress", {"read": number})
            other.emit("progress")
            saved.append(contextvars.copy_context())

        with serving(client):
            job = read.send(3)
            job.result(HANG_SECONDS)
        assert next(other.events(types="progress", after="start")).job_id is None
    saved[0].run(client.emit, "progress")
    during, after = next(events), next(events)
    assert (during.job_id, after.job_id) == (job.id, None)
    assert job.status().event == during


def test_cancelled_job_cannot_emit(client, name):
    errors = []

    @client.queue(name)
    def read(_):
        read.job(context().job_id).cancel("obsolete")
        with pytest.raises(LeaseLostError) as caught:
            client.emit("progress")
        errors.append(str(caught.value))

    events = client.events(types="task.cancelled")
    with serving(client):
        job = read.send(1)
        next(events)
    assert "obsolete" in errors[0]
    assert job.status().event is None


@pytest.mark.parametrize(
    ("type", "data", "error", "message"),
    [
        ("task.succeeded", None, ConfigError, "Dots are reserved"),
        ("progress", [1], ConfigError, "mapping or a model"),
        ("progress", {"read": object()}, ConfigError, "data of the event"),
        ("progress", {"text": "x" * 4096}, ValidationError, "4,?096"),
        ("progress", {"text": "x" * 900_000}, ValidationError, "has 900011 bytes, and the limit is 4096"),
    ],
)
def test_rejects_invalid_events(client, type, data, error, message):
    with pytest.raises(error, match=message):
        client.emit(type, data)
