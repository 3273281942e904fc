"""Exercise most SDK features on the current interpreter. On success, print only "well" and exit with status 0."""

import asyncio
import contextlib
import os
import sys
import threading
import warnings

import runstate
from runstate import AsyncRunstate, LeaseLostError, Runstate, WaitTimeoutError


async def main(run_id: str) -> None:
    async with AsyncRunstate() as client:
        run = client.scope(run_id)
        async with run.claim("a") as lease:
            assert (await run.claim("a").try_acquire())["kind"] == "busy"
            await lease.renew(20)
        assert await run.claim("a").run(lambda lease: lease.generation) == 2

        async def generation(lease: runstate.ClaimLease) -> int:
            return lease.generation

        assert await run.claim("a").run(generation) == 3
        held = await run.claim("a").acquire()
        try:
            await asyncio.wait_for(run.claim("a").acquire(wait=True), 0.2)
        except TimeoutError:
            pass
        else:
            raise AssertionError
        try:
            await run.claim("a").acquire(wait=True, timeout_ms=100)
        except WaitTimeoutError as error:
            assert isinstance(error, TimeoutError)  # noqa: PT017
        else:
            raise AssertionError
        await held.release()
        await lose(client, run, cancelled=False)
        await lose(client, run, cancelled=True)


async def lose(client: AsyncRunstate, run: runstate.ScopeHandle, cancelled: bool) -> None:
    """Check that losing a claim and being cancelled by another task are reported differently."""
    child, entered = await run.child(), asyncio.Event()
    lease = await child.claim("b").acquire(lease_seconds=600)

    async def work() -> None:
        async with lease:
            entered.set()
            await asyncio.sleep(600)

    working = asyncio.ensure_future(work())
    await entered.wait()
    if cancelled:
        working.cancel()
    else:
        await child.cancel()
        with contextlib.suppress(LeaseLostError):
            await lease.renew()  # detects the loss
    try:
        await working
    except LeaseLostError:
        assert not cancelled
    except asyncio.CancelledError:
        assert cancelled


async def money_and_time(run_id: str) -> None:
    async with AsyncRunstate() as client:
        run = client.scope(run_id)
        await client.budgets.ensure("life", currency="USD", scale=2, limit="5")
        held = await run.budget("life").reserve(amount="0.40")
        assert (await held.settle(amount="0.31", usage_key="a"))["chargedMinor"] == "31"
        assert (await held.void(usage_key="a"))["releasedMinor"] == "9"
        timer = await run.timers.create(after_seconds=0)
        assert (await timer.wait())["fired_at"].tzinfo is not None
        barrier = await run.barriers.create(target=1)
        assert (await barrier.arrive(key="a"))["state"] == "RELEASED"


def verbs(client: Runstate) -> None:
    assert client.budget("life", lambda: "0.07", reserve=0.1, cost=str)() == "0.07"
    client.sleep("nap", 0.1)
    meeting = [threading.Thread(target=client.together, args=["all", 2]) for _ in range(2)]
    for thread in meeting:
        thread.start()
    for thread in meeting:
        thread.join()


def share(client: Runstate) -> None:
    """Use slots and quota units from sync and async code."""
    slots = client.slots("life", max=1)
    with slots as context:
        assert client.context() is context

    @slots
    @client.limit("life", max=1000, per="day")
    async def work(number: int) -> int:
        return number

    async def all_at_once() -> list[int]:
        entering = asyncio.ensure_future(work(-1))
        await asyncio.sleep(0.001)
        entering.cancel()
        return await asyncio.gather(*[work(number) for number in range(5)])

    assert asyncio.run(all_at_once()) == list(range(5))
    client.take("life")


async def consume(run_id: str) -> None:
    async with AsyncRunstate() as client:
        await client.mailboxes.ensure("life")
        box = client.scope(run_id).mailbox("life")

        async def double(data: int, delivery: runstate.Delivery) -> None:
            await delivery.complete(result={"payload": 2 * data})

        consuming = asyncio.ensure_future(box.consume(double))
        assert (await (await box.submit(4, key="a")).result())["outcome"] == 8
        consuming.cancel()
        await asyncio.wait([consuming])


def consume_plainly(run: runstate.BlockingScopeHandle) -> None:
    stop, box = threading.Event(), run.mailbox("life")
    consumer = threading.Thread(target=box.consume, args=[lambda *_: None], kwargs={"stop_event": stop})
    consumer.start()
    assert box.submit(4, key="b").result()["state"] == "SUCCEEDED"
    stop.set()
    consumer.join()


def queues(client: Runstate) -> None:
    """Serve sync and async handlers from a thread and from an event loop."""
    double = client.queue("double", lambda number: 2 * number)

    @client.queue("half", concurrency=3)
    async def half(number: int) -> float:
        await asyncio.sleep(0.01)
        return number / 2

    stop = threading.Event()
    server = threading.Thread(target=client.serve, kwargs={"signal": stop})
    server.start()
    assert double(4) == 8
    assert half.gather([1, 2, 3], accept=lambda result, number: number > 1) == [1.0, 1.5]
    assert half.gather([20, 22], need=1) in ([10], [11])
    stop.set()
    server.join()

    async def main() -> None:
        serving = asyncio.ensure_future(client.aserve())
        assert await half(8) == 4
        assert await half.agather([10, 12]) == [5, 6]  # no job may be left running, or the worker reports it
        serving.cancel()
        await asyncio.wait([serving])

    asyncio.run(main())


def fork(client: Runstate, run_id: str) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # about forking with threads
        pid = os.fork()
    if pid == 0:
        status = 1
        try:
            with client.scope(run_id).claim("childs") as lease:
                status = 0 if lease.generation == 1 else 2
        finally:
            os._exit(status)
    assert os.waitpid(pid, 0)[1] == 0


client = Runstate(worker="life")
run = client.scopes.create(name="life")
asyncio.run(main(run.id))
threads = [threading.Thread(target=asyncio.run, args=[main(client.scopes.create().id)]) for _ in range(2)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
asyncio.run(money_and_time(run.id))
asyncio.run(consume(run.id))
consume_plainly(run)
verbs(client.child())
fork(client, run.id)
share(client)
queues(client)
assert run.claim("c").run(lambda lease: lease.generation) == 1
forgotten = run.claim("forgotten").acquire()
print("well", flush=True)
sys.exit(0)
