"""Tests for `queue(partition=, per_partition=)`."""

import asyncio
from uuid import UUID

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS
from runstate import ConfigError, context
from tests.sdk.support.workers import serving


def customer(job):
    return job[0]


def test_small_customer_does_not_wait_for_a_large_one(client, name):
    started = []
    queue = client.queue(name, lambda job: started.append(job[0]), partition=customer)
    for number in range(40):
        queue.send(["large", number])
    small = queue.send(["small", 0])
    with serving(client):
        small.result(HANG_SECONDS)
    assert started.index("small") == 1


def test_gathered_jobs_keep_their_order_through_a_retry(client, name):
    seen, other_started = {"a": [], "b": []}, asyncio.Event()

    @client.queue(name, concurrency=8, backoff="10ms", partition=customer, per_partition=1)
    async def deliver(job):
        if job[0] == "b":
            other_started.set()
        await other_started.wait()
        if job == ["a", 1] and context().attempt == 1:
            raise ConnectionError("try again")
        seen[job[0]].append(job[1])

    with serving(client):
        deliver.gather([[user, number] for number in range(4) for user in "ab"], timeout=BEFORE_EXPIRY_SECONDS)
    assert seen == {"a": [0, 1, 2, 3], "b": [0, 1, 2, 3]}


def test_integer_and_uuid_partitions_are_sent_as_text(client, name):
    jobs = [client.queue(name, partition=customer).send([id]) for id in (2**63 - 1, UUID(int=17))]
    assert [job.status().partition for job in jobs] == ["9223372036854775807", "00000000-0000-0000-0000-000000000011"]


def test_rejects_invalid_partitions(client, name):
    for value in (None, "", True, 1.0, "x" * 257):
        with pytest.raises(ConfigError, match="partition: must return"):
            client.queue(name, partition=customer).send([value])
    with pytest.raises(ConfigError, match="needs partition="):
        client.queue(name, per_partition=1)
    with pytest.raises(ConfigError, match="must be a function"):
        client.queue(name, partition="customer")
    with pytest.raises(ConfigError, match="1 to 1000000"):
        client.queue(name, partition=customer, per_partition=0)
