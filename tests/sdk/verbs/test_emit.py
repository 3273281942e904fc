"""Tests for application events and for resuming `events`."""

import asyncio
import contextvars
from dataclasses import dataclass
from datetime import date
from types import MappingProxyType

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate import ConfigError, LeaseLostError, ValidationError, context, use
from runstate.testing import server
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
    ],
)
def test_rejects_invalid_events(client, type, data, error, message):
    with pytest.raises(error, match=message):
        client.emit(type, data)
