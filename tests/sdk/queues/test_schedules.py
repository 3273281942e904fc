"""Tests for `Queue.schedule` and `Queue.unschedule`."""

import asyncio
from datetime import datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS
from runstate import ConfigError, ValidationError, context, use
from runstate.queues import schedules
from tests.sdk.support.workers import serving


def fire(client, memory_server, queue, seconds):
    """Move the clock past a firing, and return its job."""
    events = client.events(types="timer.fired")
    memory_server.advance(seconds)
    return queue.job(next(events).data["taskId"])


def test_cluster_sends_the_scheduled_time_after_the_scheduler_has_gone(client, name, memory_server):
    @client.queue(name)
    def digest(when: datetime) -> datetime:
        return when + timedelta(0)

    with memory_server.client(run=name) as scheduler:
        assert scheduler.queue(name, partition=len).schedule("nightly", every="10m") is None
    first = fire(client, memory_server, digest, 600)
    with serving(client):
        when = first.result(BEFORE_EXPIRY_SECONDS)
        assert fire(client, memory_server, digest, 600).result(BEFORE_EXPIRY_SECONDS) - when == timedelta(minutes=10)
    assert first.status().partition == "nightly"
    assert [digest.unschedule("nightly"), asyncio.run(digest.aunschedule("nightly"))] == [True, False]


def test_updated_schedule_sends_its_input_with_the_options_of_the_queue(client, name, memory_server):
    client.setup(slots={name: {"max": 1}})

    @client.queue(name, ttl="1h", label=repr, slots=name, partition=str, per_partition=2)
    def digest(input):
        return [input, context().run.key]

    with use(client.child(key="acme")):
        digest.schedule("nightly", cron="0 3 1 1 *", time_zone="Europe/Berlin", input="old")
        asyncio.run(digest.aschedule("nightly", every="1.1h", input=None))
    job = fire(client, memory_server, digest, 3960)
    task = client.scope(client.run_id()).task(job.id).status()
    assert [task[field] for field in ("ttlMs", "label", "partition", "perPartition")] == [3_600_000, "None", "None", 2]
    assert name in str(task["requirements"])
    with serving(client):
        assert job.result(HANG_SECONDS) == [None, "acme"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "exactly one"),
        ({"cron": "0 3 * * *", "every": "1d"}, "exactly one"),
        ({"every": "1500ms"}, "whole number of seconds"),
        ({"every": 0}, "1 or more"),
        ({"every": "1d", "time_zone": "Europe/Berlin"}, "only to cron="),
        ({"cron": "0 3 * * *", "time_zone": timezone(timedelta(hours=2))}, "or a ZoneInfo"),
    ],
)
def test_rejects_invalid_recurrence(client, options, message):
    with pytest.raises(ConfigError, match=message):
        client.queue("digest").schedule("nightly", **options)


def test_refuses_a_step_beyond_its_field(client, name):
    queue = client.queue(name)
    with pytest.raises(ValidationError, match="`every`"):
        queue.schedule("sync", cron="*/90 * * * *")
    assert not queue.unschedule("sync")


def test_handler_gets_the_time_in_the_zone_of_the_schedule(client, name, memory_server):
    @client.queue(name)
    def digest(scheduled: datetime) -> str:
        return f"{scheduled:%H:%M%z}"

    digest.schedule("nightly", cron="0 3 * * *", time_zone="Asia/Tokyo")
    job = fire(client, memory_server, digest, 86_400)
    digest.unschedule("nightly")
    with serving(client):
        assert job.result(HANG_SECONDS) == "03:00+0900"


@pytest.mark.parametrize(("zone", "text"), [(ZoneInfo("Asia/Tokyo"), "Asia/Tokyo"), (timezone(timedelta(0)), "UTC")])
def test_time_zone_can_be_an_object(zone, text):
    assert schedules.parse("nightly", "0 3 * * *", None, zone)["timeZone"] == text
