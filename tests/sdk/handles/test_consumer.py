"""Tests for async and blocking consumers: concurrency, errors and shutdown."""

import asyncio
import re
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from chaos.harness.cluster import Space
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import (
    AsyncRunstate,
    AuthError,
    BlockingDelivery,
    BlockingScopeHandle,
    ConfigError,
    Delivery,
    NotFoundError,
    Runstate,
    ScopeHandle,
    UnavailableError,
)
from runstate.testing import Server
from tests.sdk.support.proxy import Proxy
from tests.sdk.support.settings import options


@pytest.fixture
def blocking(shared_space: Space) -> Iterator[Runstate]:
    with Runstate(**options(shared_space)) as client:
        client.mailboxes.ensure("jobs")
        yield client


def in_a_run(space: Space, work: Any) -> None:
    async def main() -> None:
        async with AsyncRunstate(**options(space)) as client:
            await client.mailboxes.ensure("jobs")
            await work(client, await client.scopes.create())

    asyncio.run(main())


def test_consumer_respects_concurrency_and_stops_with_its_run(shared_space: Space) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        box, inside, most = run.mailbox("jobs"), 0, 0
        tickets = [await box.submit(number, key=str(number)) for number in range(12)]
        overlapped = asyncio.Event()

        async def handler(data: int, delivery: Delivery) -> None:
            nonlocal inside, most
            inside += 1
            most = max(most, inside)
            if inside > 1:
                overlapped.set()
            await overlapped.wait()
            await asyncio.sleep(0.05)
            inside -= 1
            if data % 2:
                await delivery.complete(result={"payload": data * 2})

        consuming = asyncio.ensure_future(box.consume(handler, concurrency=4))
        outcomes = [(await ticket.result())["outcome"] for ticket in tickets]
        assert outcomes == [number * 2 if number % 2 else None for number in range(12)]
        assert 1 < most <= 4
        await run.complete()
        await asyncio.wait_for(consuming, BEFORE_EXPIRY_SECONDS)

    in_a_run(shared_space, work)


def test_sync_handlers_are_not_limited_by_a_thread_pool(shared_space: Space) -> None:
    """More handlers run at once than a thread pool has threads, and each waits for all the others."""

    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        box, together, stop = run.mailbox("jobs"), threading.Barrier(40), asyncio.Event()
        tickets = [await box.submit(number, key=str(number)) for number in range(40)]

        def handler(data: int, delivery: Delivery) -> None:
            together.wait(HANG_SECONDS)

        consuming = asyncio.ensure_future(box.consume(handler, concurrency=40, stop_event=stop))
        assert {(await ticket.result())["state"] for ticket in tickets} == {"SUCCEEDED"}
        stop.set()
        await asyncio.wait_for(consuming, BEFORE_EXPIRY_SECONDS)

    in_a_run(shared_space, work)


def test_on_error_sees_each_failure_and_can_reject(shared_space: Space, blocking: Runstate) -> None:
    run = blocking.scopes.create()
    tickets = {what: run.mailbox("jobs").submit(what, key=what) for what in ("again", "never")}
    told: list[str] = []
    stop = threading.Event()

    def handler(data: str, delivery: BlockingDelivery) -> None:
        if data == "never" or delivery.attempt == 1:
            raise LookupError(data)
        delivery.complete(result={"payload": delivery.attempt})

    def on_error(error: BaseException, delivery: BlockingDelivery) -> None:
        told.append(f"{error} {delivery.attempt}")
        if delivery.data == "never":
            delivery.reject(error=error)

    consume = {"on_error": on_error, "stop_event": stop}
    consumer = threading.Thread(target=run.mailbox("jobs").consume, args=[handler], kwargs=consume)
    consumer.start()
    assert tickets["again"].result()["outcome"] == 2
    assert tickets["never"].result()["reason"] == "handler_error: LookupError: never"
    stop.set()
    consumer.join(BEFORE_EXPIRY_SECONDS)
    assert not consumer.is_alive()
    assert sorted(told) == ["again 1", "never 1"]


def test_stopped_consumer_finishes_its_delivery_and_takes_no_more(shared_space: Space) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        box, stop, go_on, begun = run.mailbox("jobs"), asyncio.Event(), asyncio.Event(), asyncio.Event()
        tickets = [await box.submit(number, key=str(number)) for number in range(3)]

        async def handler(data: int, delivery: Delivery) -> None:
            begun.set()
            await go_on.wait()

        consuming = asyncio.ensure_future(box.consume(handler, lease_seconds=600, stop_event=stop))
        await begun.wait()
        stop.set()
        done, _ = await asyncio.wait([consuming], timeout=0.5)
        assert not done
        go_on.set()
        await asyncio.wait_for(consuming, BEFORE_EXPIRY_SECONDS)
        assert [(await ticket.status())["state"] for ticket in tickets] == ["SUCCEEDED", "PENDING", "PENDING"]

    in_a_run(shared_space, work)


@pytest.mark.usefixtures("long_close")
def test_shutdown_timeout_returns_unfinished_deliveries(shared_space: Space, blocking: Runstate) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        box, stop = run.mailbox("jobs"), asyncio.Event()
        await box.send(1)
        said: list[str] = []

        async def handler(data: int, delivery: Delivery) -> None:
            stop.set()
            try:
                await asyncio.sleep(600)
            except asyncio.CancelledError:
                said.append("cancelled")
                raise

        await box.consume(handler, lease_seconds=600, stop_event=stop, shutdown_timeout=0.1)
        assert said == ["cancelled"]
        again = await box.receive()
        assert again is not None
        assert again.attempt == 1

    in_a_run(shared_space, work)

    run, stop, seen = blocking.scopes.create(), threading.Event(), threading.Event()
    run.mailbox("jobs").send(1)

    def plain(data: int, delivery: BlockingDelivery) -> None:
        stop.set()
        if delivery.signal.wait(HANG_SECONDS):
            seen.set()

    run.mailbox("jobs").consume(plain, lease_seconds=600, stop_event=stop, shutdown_timeout=0.1)
    again = run.mailbox("jobs").receive()
    assert again is not None
    assert again.attempt == 1
    assert seen.wait(HANG_SECONDS)


def test_a_consumer_that_is_cancelled_leaves_nothing_behind(shared_space: Space) -> None:
    """Cancel at many points: while polling, on delivery and during the handler."""

    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        await client.mailboxes.ensure("once only", max_attempts=1)  # an interruption uses no attempt
        box = run.mailbox("once only")
        done: set[int] = set()

        async def handler(data: int, delivery: Delivery) -> None:
            await asyncio.sleep(0.002)
            done.add(data)

        async def has_messages() -> bool:
            status = await box.status()
            return status["ready"] + status["leased"] > 0

        for step in range(25):
            await box.submit(step, key=str(step))
            consuming = asyncio.ensure_future(box.consume(handler, lease_seconds=600))
            await asyncio.sleep(step * 0.001)
            consuming.cancel()
            await asyncio.wait([consuming])
        async with asyncio.timeout(HANG_SECONDS):
            while (delivery := await box.receive(wait_ms=500)) or await has_messages():
                if delivery is not None:
                    done.add(delivery.data)
                    await delivery.complete()
        assert done == set(range(25))
        assert (await box.status())["leased"] == 0

    in_a_run(shared_space, work)


def test_blocking_consumer_runs_an_async_handler(shared_space: Space, blocking: Runstate) -> None:
    run = blocking.scopes.create()
    ticket = run.mailbox("jobs").submit(4, key="k")

    async def handler(data: int, delivery: Delivery) -> None:
        await delivery.complete(result={"payload": data + 1})
        end(run)

    run.mailbox("jobs").consume(handler, admit=True)
    assert ticket.result()["outcome"] == 5


def test_awaitables_returned_by_callbacks_are_awaited(shared_space: Space, blocking: Runstate) -> None:
    told: list[str] = []

    async def work(data: str, delivery: BlockingDelivery) -> None:
        await asyncio.sleep(0)
        if delivery.attempt == 1:
            raise LookupError(data)
        told.append(f"done {data}")

    async def on_error(error: BaseException, delivery: BlockingDelivery) -> None:
        await asyncio.sleep(0)
        told.append(f"failed {error}")

    class Handler:
        async def __call__(self, data: str, delivery: BlockingDelivery) -> None:
            await work(data, delivery)

    for data, handler in {"lambda": lambda *arguments: work(*arguments), "object": Handler()}.items():
        box, stop = blocking.scopes.create().mailbox("jobs"), threading.Event()
        ticket = box.submit(data, key="k")
        consume = {"on_error": on_error, "stop_event": stop}
        consumer = threading.Thread(target=box.consume, args=[handler], kwargs=consume)
        consumer.start()
        assert ticket.result()["state"] == "SUCCEEDED"
        stop.set()
        consumer.join(BEFORE_EXPIRY_SECONDS)
        assert not consumer.is_alive()
        assert told == [f"failed {data}", f"done {data}"]
        told.clear()


def end(run: BlockingScopeHandle) -> None:
    """Use a separate thread, because this one runs an event loop."""
    thread = threading.Thread(target=run.cancel)
    thread.start()
    thread.join()


def test_a_lost_delivery_ends_its_handler_and_not_the_consumer(shared_space: Space, memory_server: Server) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        box, said = run.mailbox("jobs"), list[Any]()
        lost = await box.submit("lost", key="lost")
        kept = await box.submit("kept", key="kept")

        async def handler(data: str, delivery: Delivery) -> None:
            if data == "lost":
                try:
                    await lost.cancel()
                    memory_server.advance(0)  # triggers a renewal
                    await asyncio.sleep(600)
                finally:
                    said.append(delivery.is_lost)

        consuming = asyncio.ensure_future(
            box.consume(handler, lease_seconds=600, on_error=lambda *_: said.append("no"))
        )
        assert (await kept.result())["state"] == "SUCCEEDED"
        await run.cancel()
        await asyncio.wait_for(consuming, BEFORE_EXPIRY_SECONDS)
        assert said == [True]

    in_a_run(shared_space, work)


def test_consume_raises_permanent_errors(shared_space: Space, blocking: Runstate) -> None:
    run = blocking.scopes.create()
    with pytest.raises(NotFoundError, match="ensure"):
        run.mailbox("unheard").consume(print)
    with pytest.raises(ConfigError, match="concurrency"):
        run.mailbox("jobs").consume(print, concurrency=0)
    with Runstate(**options(shared_space, api_key="rsk_wrong")) as stranger, pytest.raises(AuthError):
        stranger.scope(run.id).mailbox("jobs").consume(print)


def test_a_consumer_ends_with_its_client(shared_space: Space) -> None:
    client = Runstate(**options(shared_space))
    client.mailboxes.ensure("jobs")
    box, raised = client.scopes.create().mailbox("jobs"), list[BaseException]()

    def consume() -> None:
        try:
            box.consume(print)
        except UnavailableError as error:
            raised.append(error)

    consumer = threading.Thread(target=consume)
    consumer.start()
    assert box.submit(1, key="k").result()["state"] == "SUCCEEDED"
    client.close()
    consumer.join(BEFORE_EXPIRY_SECONDS)
    assert "closed" in str(raised)


@pytest.mark.slow
def test_a_consumer_outlives_a_node(crashable_cluster: Any) -> None:
    space = crashable_cluster.space()
    with Runstate(**options(space)) as client:
        client.mailboxes.ensure("jobs")
        run, stop = client.scopes.create(), threading.Event()
        box = run.mailbox("jobs")
        consumer = threading.Thread(
            target=box.consume,
            args=[lambda data, delivery: delivery.complete(result={"payload": data})],
            kwargs={"stop_event": stop},
        )
        consumer.start()
        for number, node in enumerate(crashable_cluster.nodes):
            assert box.submit(number, key=str(number)).result()["outcome"] == number
            node.program.kill()
            assert box.submit(number, key=f"{number} again").result()["outcome"] == number
            node.start()
            eventually(lambda node=node: node.ready, what="the node is back")
        stop.set()
        consumer.join(BEFORE_EXPIRY_SECONDS)
        assert not consumer.is_alive()


def test_idle_consumers_poll_for_different_durations(blocking: Runstate, shared_space: Space) -> None:
    async def main(proxy: Proxy) -> list[int]:
        async with AsyncRunstate(**options(shared_space, [proxy.url])) as client:
            box, stop = (await client.scopes.create()).mailbox("jobs"), asyncio.Event()
            consumers = asyncio.gather(*(box.consume(print, wait_ms=60_000, stop_event=stop) for _ in range(5)))
            while len(polls := re.findall(rb'"waitMs":(\d+)', b"".join(proxy.requests))) < 5:
                await asyncio.sleep(0.01)
            stop.set()
            await consumers
            return [int(wait_ms) for wait_ms in polls]

    with Proxy(shared_space.cluster.nodes[0].url) as proxy:
        durations = asyncio.run(main(proxy))
    assert 24_000 <= min(durations) < max(durations) <= 30_000
