"""Consumers that admit and complete in bulk: the concurrency bound, lost responses, rejections and shutdown."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from chaos.harness.cluster import Space
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import AsyncRunstate, Delivery, MailboxRef, Runstate, RunstateError, TaskTicket
from runstate._core.session import lease_renewer
from runstate._core.transport import writes
from runstate._core.transport.http import NoResponse
from runstate._core.work import deliveries
from tests.sdk.queues.bulk.conftest import Operation, Traffic
from tests.sdk.support.settings import options
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.slow

Work = Callable[[MailboxRef, list[TaskTicket]], Awaitable[None]]


def with_tasks(space: Space, name: str, count: int, work: Work, **settings: Any) -> None:
    """Run `work` on a queue that allows one attempt and has `count` tasks, whose inputs are their positions."""

    async def main() -> None:
        async with AsyncRunstate(**options(space, **settings)) as client:
            await client.mailboxes.ensure(name, max_attempts=1)
            box = (await client.scopes.create()).mailbox(name)
            tickets = [await box.submit(number, key=str(number)) for number in range(count)]
            await asyncio.wait_for(work(box, tickets), HANG_SECONDS)

    asyncio.run(main())


async def until(condition: Callable[[], Awaitable[bool]]) -> None:
    while not await condition():
        await asyncio.sleep(0.02)


async def all_returned(box: MailboxRef, tickets: list[TaskTicket]) -> None:
    async def nothing_is_leased() -> bool:
        return (await box.status())["leased"] == 0

    await until(nothing_is_leased)
    statuses = [await ticket.status() for ticket in tickets]
    assert {(status["state"], status["attempt"]) for status in statuses} == {("PENDING", 0)}


def has(operations: list[Operation], suffix: str) -> bool:
    return any(each.path.endswith(suffix) for each in operations)


@pytest.mark.parametrize("admit", [True, False])
def test_only_free_slots_are_filled_and_a_shutdown_uses_no_attempt(shared_space: Space, name: str, admit: bool) -> None:
    async def work(box: MailboxRef, tickets: list[TaskTicket]) -> None:
        started, full, stop = list[int](), asyncio.Event(), asyncio.Event()

        async def handler(data: int, _: Delivery) -> None:
            started.append(data)
            if len(started) == 10:
                full.set()
            await asyncio.Event().wait()

        consuming = asyncio.ensure_future(
            box.consume(handler, admit=admit, concurrency=10, stop_event=stop, shutdown_timeout=0)
        )
        await full.wait()
        assert (await box.status())["leased"] == 10
        stop.set()
        await consuming
        assert sorted(started) == list(range(10))
        await all_returned(box, tickets)

    with_tasks(shared_space, name, 25, work)


def test_no_more_handlers_run_than_the_concurrency(client: Runstate, name: str) -> None:
    running, counts = set[int](), list[int]()

    @client.queue(name, concurrency=5)
    def work(number: int) -> int:
        running.add(number)
        counts.append(len(running))
        threading.Event().wait(number % 4 * 0.003)
        running.remove(number)
        return number

    with serving(client):
        assert work.gather(range(150)) == list(range(150))
    assert 1 < max(counts) <= 5


def test_thread_local_state_does_not_reach_the_next_job(client: Runstate, name: str) -> None:
    local = threading.local()

    @client.queue(name, concurrency=2)
    def work(number: int) -> bool:
        inherited, local.number = hasattr(local, "number"), number
        return inherited

    with serving(client):
        assert work.gather(range(20)) == [False] * 20


@pytest.mark.parametrize("entry", ["serve", "consume", "async consume"])
def test_a_worker_can_reuse_threads_which_end_with_it(
    shared_space: Space, client: Runstate, name: str, monkeypatch: pytest.MonkeyPatch, entry: str
) -> None:
    monkeypatch.setattr("runstate._core.runtime.threads.IDLE_SECONDS", 3600)
    used, stop = list[threading.Thread](), threading.Event()

    def work(*_: object) -> None:
        used.append(threading.current_thread())
        if len(used) == 20:
            stop.set()

    async def consume() -> None:
        async with AsyncRunstate(**options(shared_space)) as other:
            await other.scope(run_id).mailbox(name).consume(work, stop_event=stop, reuse_threads=True)

    queue, run_id = client.queue(name, work), client.run_id()
    for number in range(20):
        queue.send(number)
    if entry == "serve":
        client.serve(signal=stop, reuse_threads=True)
    elif entry == "consume":
        client.scope(run_id).mailbox(name).consume(work, stop_event=stop, reuse_threads=True)
    else:
        asyncio.run(consume())
    assert len(set(used)) < len(used)
    eventually(lambda: not any(thread.is_alive() for thread in used), what="the threads end")


@pytest.mark.parametrize("during", ["/admit-many", "/renew", "/recv"])
def test_a_consumer_that_is_cancelled_before_a_response_leaves_no_lease(
    shared_space: Space, name: str, traffic: Traffic, monkeypatch: pytest.MonkeyPatch, during: str
) -> None:
    if during == "/renew":  # as after a long poll that waited for a third of the lease
        monkeypatch.setattr(deliveries, "is_due", lambda lease: True)
        monkeypatch.setattr(lease_renewer, "is_due", lambda lease: True)
    monkeypatch.setattr("runstate.queues.worker.consumer.PROMPT_SECONDS", 60)
    applied = threading.Event()

    async def withhold(operations: list[Operation]) -> None:
        if has(operations, during) and (during == "/admit-many" or len(operations) > 1):
            applied.set()
            await asyncio.Event().wait()

    async def work(box: MailboxRef, tickets: list[TaskTicket]) -> None:
        async def handler(data: int, _: Delivery) -> None:
            await asyncio.Event().wait()

        traffic.after = withhold
        consuming = asyncio.ensure_future(
            box.consume(handler, admit=during != "/recv", concurrency=8, lease_seconds=600)
        )
        assert await asyncio.to_thread(applied.wait, HANG_SECONDS)
        assert (await box.status())["leased"] > 1
        consuming.cancel()
        await asyncio.wait([consuming])
        await all_returned(box, tickets)

    with_tasks(shared_space, name, 8, work)


@pytest.mark.parametrize("lost", ["/admit-many", "/complete-many"])
def test_lost_bulk_response_uses_no_attempt(shared_space: Space, name: str, traffic: Traffic, lost: str) -> None:
    """The admission is withdrawn and repeated. The completions are repeated."""
    handled = list[int]()

    async def lose_once(operations: list[Operation]) -> None:
        if has(operations, lost):
            traffic.after = None
            raise NoResponse("the connection was closed")

    async def work(box: MailboxRef, tickets: list[TaskTicket]) -> None:
        async def handler(data: int, _: Delivery) -> None:
            handled.append(data)

        traffic.after, stop = lose_once, asyncio.Event()
        consuming = asyncio.ensure_future(
            box.consume(handler, admit=True, concurrency=8, lease_seconds=600, stop_event=stop)
        )
        assert {(await ticket.result())["state"] for ticket in tickets} == {"SUCCEEDED"}
        stop.set()
        await consuming

    with_tasks(shared_space, name, 8, work, retries=0)
    assert traffic.after is None
    assert sorted(handled) == list(range(8))


@pytest.mark.parametrize("fault", ["too large", "not JSON", "cancelled"])
def test_a_rejected_completion_fails_no_other(shared_space: Space, name: str, traffic: Traffic, fault: str) -> None:
    lost = dict[int, bool]()

    async def work(box: MailboxRef, tickets: list[TaskTicket]) -> None:
        ready, stop = asyncio.Event(), asyncio.Event()

        async def handler(data: int, delivery: Delivery) -> None:
            if data == 4:
                if fault == "cancelled":
                    await tickets[4].cancel()
                ready.set()
            await ready.wait()
            results = {"too large": "x" * 70_000, "not JSON": float("nan"), "cancelled": 4}
            try:
                await delivery.complete({"payload": results[fault] if data == 4 else data})
            except (RunstateError, asyncio.CancelledError):  # a lost lease cancels the handler
                lost[data] = delivery.is_lost
                raise

        consuming = asyncio.ensure_future(box.consume(handler, admit=True, concurrency=8, stop_event=stop))
        assert [(await ticket.result())["outcome"] for ticket in tickets] == [0, 1, 2, 3, None, 5, 6, 7]
        stop.set()
        await consuming

    with_tasks(shared_space, name, 8, work)
    assert traffic.to("/complete-many")
    assert lost == {4: fault == "cancelled"}


def test_a_stuck_completion_does_not_hold_up_the_others(shared_space: Space, name: str, traffic: Traffic) -> None:
    stuck, may_end = threading.Event(), threading.Event()

    async def withhold(operations: list[Operation]) -> None:
        if has(operations, "/complete") and not stuck.is_set():
            stuck.set()
            await asyncio.to_thread(may_end.wait, HANG_SECONDS)

    async def work(box: MailboxRef, tickets: list[TaskTicket]) -> None:
        async def handler(data: int, _: Delivery) -> None:
            if data:
                await asyncio.to_thread(stuck.wait, HANG_SECONDS)

        traffic.after, stop = withhold, asyncio.Event()
        consuming = asyncio.ensure_future(box.consume(handler, admit=True, concurrency=2, stop_event=stop))
        assert (await tickets[1].result())["state"] == "SUCCEEDED"
        may_end.set()
        stop.set()
        await consuming

    with_tasks(shared_space, name, 2, work)


def test_the_keys_of_bulk_requests_are_acknowledged(
    client: Runstate, name: str, traffic: Traffic, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writes, "BATCH_KEYS", 1)
    queue = client.queue(name, concurrency=4, lease="10m")(lambda number: number)
    with serving(client):
        assert queue.gather(range(12)) == list(range(12))

    def unacknowledged() -> int:
        """Only the last poll, which was withdrawn, and polls that found nothing have no stored response."""
        empty = sum(body.count(b'"status":204') + (not body) for body in traffic.responses)
        return traffic.writes - 2 * len(traffic.to("/acknowledge")) - empty

    eventually(
        lambda: unacknowledged() <= 1,
        within_seconds=BEFORE_EXPIRY_SECONDS,
        what=lambda: f"{unacknowledged()} keys remain",
    )
