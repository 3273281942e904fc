"""Tests for `gather(name=)`."""

import asyncio
import hashlib

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS
from runstate import ConflictError, NonRetryableError, Runstate, StoppedError, TaskFailedError, TimeoutError
from runstate.queues.gather import gather_group
from tests.sdk.support.settings import options
from tests.sdk.support.workers import serving


@pytest.fixture(autouse=True)
def _short_polls(monkeypatch):
    monkeypatch.setattr(gather_group, "POLL_INTERVAL_SECONDS", 0.02)


def abandon(client, queue, inputs, **more):
    """Start a gather, take all its deliveries and cancel the caller. Return the deliveries by input."""
    client.mailboxes.ensure(queue.name)

    async def main():
        call = asyncio.create_task(queue.agather(inputs, name="parts", **more))
        deliveries = [await asyncio.to_thread(admit, client, queue) for _ in set(inputs)]
        call.cancel()
        await asyncio.wait([call])
        return {delivery.data: delivery for delivery in deliveries}

    return asyncio.run(main())


def admit(client, queue):
    return (
        client.scope(client.run_id())
        .mailbox(queue.name)
        .admit(wait_ms=BEFORE_EXPIRY_SECONDS * 1000, include_descendants=True)
        .delivery
    )


def complete(delivery):
    delivery.complete({"payload": delivery.data})


def test_successor_of_a_crashed_caller_pays_for_no_input_twice(client, name, memory_server):
    paid = []
    part = client.queue(name, lambda number: paid.append(number) or number, ttl=0)

    def crash(done, _):
        if done == 4:
            raise MemoryError

    with pytest.raises(TimeoutError, match="its jobs continue"):
        part.gather(range(8), name="parts", timeout="50ms")
    with serving(client):
        with pytest.raises(MemoryError):
            part.gather(range(8), name="parts", progress=crash)
        assert part.gather(range(8), name="parts", timeout=BEFORE_EXPIRY_SECONDS) == list(range(8))
    memory_server.advance("1h")
    assert part.gather(range(7, -1, -1), name="parts", timeout=BEFORE_EXPIRY_SECONDS) == list(range(7, -1, -1))
    assert paid == list(range(8))


def test_rejoin_chooses_the_results_that_ended_first(client, name, memory_server, caplog):
    queue = client.queue(name)
    deliveries = abandon(client, queue, range(12), need=2)
    for number in (9, 5, 7, 0):
        complete(deliveries[number])
        memory_server.advance("5ms")
    deliveries[1].retry()

    async def accept(result, _):
        await asyncio.sleep(result / 1000)
        return result != 5

    for _ in ("open", "finalized"):
        assert queue.gather(range(12), name="parts", need=2, accept=accept, timeout=BEFORE_EXPIRY_SECONDS) == [7, 9]
    assert queue.job(deliveries[1].task_id).status().state == "cancelled"
    assert not caplog.text


@pytest.mark.parametrize("need", ["all", 3])
def test_concurrent_callers_share_the_jobs(client, name, need):
    paid = []
    queue = client.queue(name, lambda number: paid.append(number) or number)

    async def main():
        return await asyncio.gather(
            *[queue.agather(range(6), name="parts", need=need, timeout=BEFORE_EXPIRY_SECONDS) for _ in range(2)]
        )

    with serving(client):
        assert asyncio.run(main()) == [list(range(6 if need == "all" else need))] * 2
    assert len(paid) == len(set(paid))


@pytest.mark.parametrize("need", ["all", 2])
@pytest.mark.parametrize("permissions", [["work"], ["work", "read"]])
def test_rejoin_waits_for_a_retried_member(client, name, shared_space, caplog, need, permissions):
    queue, inputs = client.queue(name), range(2 if need == "all" else 3)
    deliveries = abandon(client, queue, inputs, need=need)
    complete(deliveries[0])
    deliveries[1].reject("provider is down")
    queue.job(deliveries[1].task_id).retry()
    retried = admit(client, queue)
    key = shared_space.do(shared_space.cluster.nodes[0], "POST", "/keys", {"permissions": permissions})["key"]
    with Runstate(**options(shared_space, api_key=key, run=name)) as other:
        for _ in ("running", "succeeded"):
            results = other.queue(name).gather(
                inputs, name="parts", need=need, timeout=BEFORE_EXPIRY_SECONDS, progress=lambda *_: complete(retried)
            )
            assert results == [0, 1]
    assert not caplog.text


def test_unreachable_need_fails_every_caller(client, name):
    """The duplicate lowers the group's threshold, so only the client sees that it cannot be reached."""

    @client.queue(name)
    def part(number):
        raise NonRetryableError("provider is down")

    with serving(client):
        for _ in range(2):
            with pytest.raises(TaskFailedError, match=r"need=2.*provider is down"):
                part.gather([0, 0, 1], name="parts", need=2, timeout=BEFORE_EXPIRY_SECONDS)


def test_end_of_the_run_ends_a_rejoined_call(client, name):
    queue = client.queue(name)
    complete(abandon(client, queue, [0, 1])[0])
    with pytest.raises(StoppedError):
        queue.gather([0, 1], name="parts", timeout=BEFORE_EXPIRY_SECONDS, progress=lambda *_: client.stop())


def test_name_cannot_be_reused_for_a_different_call(client, name):
    queue = client.queue(name)
    abandon(client, queue, [0, 1])
    with pytest.raises(ConflictError, match=r"gather 'parts' already exists in this run with different inputs\."):
        queue.gather([0, 2], name="parts")
    with pytest.raises(ConflictError, match=r"with a different need=\."):
        queue.gather([0, 1], name="parts", need=1)


def test_fingerprint_sorts_distinct_keys_by_their_utf8_bytes():
    expected = hashlib.sha256("q:a\nq:\uffff\nq:😀".encode()).hexdigest()
    assert gather_group.fingerprint(["q:😀", "q:a", "q:\uffff", "q:a"]) == expected
