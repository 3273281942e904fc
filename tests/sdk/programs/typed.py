"""A user program that asserts the SDK's inferred types. It is checked in strict mode and never run."""

from collections.abc import AsyncIterator, Iterator
from datetime import datetime
from typing import Any, Literal, assert_type

import runstate
from runstate import (
    AdmittedWork,
    AsyncRunstate,
    BlockingClaimLease,
    BlockingClaimRef,
    BlockingDelivery,
    BlockingScopeHandle,
    BlockingTaskTicket,
    BudgetReservation,
    ClaimLease,
    ClaimRef,
    Delivery,
    PoolLease,
    Runstate,
    ScopeHandle,
    TaskRequirements,
    TaskTicket,
)


async def asynchronous() -> None:
    async with AsyncRunstate(endpoints=["http://a", "http://b"], timeout="20s") as client:
        assert_type(client, AsyncRunstate)
        run = await client.scopes.create(name="x")
        assert_type(run, ScopeHandle)
        assert_type(await client.scopes.join("nightly"), ScopeHandle)
        assert_type(await run.child(), ScopeHandle)
        assert_type((await run.status())["effective"], str)
        claim = run.claim("k")
        assert_type(claim, ClaimRef)
        assert_type(await claim.acquire(wait=True, timeout_ms=500), ClaimLease)
        async with claim as lease:
            assert_type(lease, ClaimLease)
            assert_type(lease.generation, int)
            assert_type(lease.token(), str)
            assert_type(lease.signal.reason, "BaseException | None")

        async def number(lease: ClaimLease) -> int:
            return lease.generation

        def word(lease: ClaimLease) -> str:
            return lease.key

        assert_type(await claim.run(number), int)
        assert_type(await claim.run(word, lease_seconds=5), str)
        assert_type(await claim.run(lambda lease: lease.generation), int)
        attempt = await claim.try_acquire()
        if attempt["kind"] == "acquired":
            assert_type(attempt["lease"], ClaimLease)
        else:
            assert_type(attempt["kind"], Literal["busy"])


def blocking() -> None:
    with Runstate() as client:
        assert_type(client.with_space("s"), Runstate)
        run = client.scopes.create()
        assert_type(run, BlockingScopeHandle)
        assert_type(run.claim("k"), BlockingClaimRef)
        with run.claim("k") as lease:
            assert_type(lease, BlockingClaimLease)
        with run.claim("k").acquire(wait=True) as lease:
            assert_type(lease, BlockingClaimLease)
        assert_type(run.claim("k").run(lambda lease: lease.generation), int)
        attempt = run.claim("k").try_acquire()
        if attempt["kind"] == "acquired":
            assert_type(attempt["lease"], BlockingClaimLease)


async def capacity(client: AsyncRunstate, run: ScopeHandle) -> None:
    assert_type((await client.pools.ensure("p", capacity=3))["unitsTotal"], int)
    assert_type((await client.quotas.ensure("q", units_per_window=3, window_seconds=60))["unitsLimit"], int)
    async with run.pool("p") as lease:
        assert_type(lease, PoolLease)

    async def number(lease: PoolLease) -> int:
        return lease.units

    assert_type(await run.pool("p").run(number, timeout_ms=5), int)
    attempt = await run.pool("p").try_acquire()
    if attempt["kind"] == "acquired":
        assert_type(attempt["lease"], PoolLease)
    assert_type((await run.quota("q").take())["remaining"], int)
    taken = await run.quota("q").try_take()
    if taken["kind"] == "consumed":
        assert_type(taken["consumption"]["remaining"], int)


async def money_and_time(client: AsyncRunstate, run: ScopeHandle) -> None:
    assert_type((await client.budgets.ensure("b", currency="USD", scale=2, limit="50.00"))["limitMinor"], str)
    held = await run.budget("b").reserve(amount="0.40", settle_by=datetime.now().astimezone())
    assert_type(held, BudgetReservation)
    assert_type((await held.settle(amount=0.31, usage_key="k"))["chargedMinor"], str)
    assert_type((await held.void(usage_key="k"))["releasedMinor"], str)
    timer = await run.timers.create(every_seconds=60, missed="CATCH_UP")
    assert_type((await timer.wait(timeout_ms=5))["fired_at"], datetime)
    barrier = await run.barriers.create(target=3)
    assert_type((await barrier.wait(epoch=(await barrier.arrive(key="a"))["epoch"]))["arrived"], int)


@runstate.budget("b", reserve="0.40", cost=lambda answer: answer["usd"], limit=50)
async def ask(question: str) -> dict[str, float]:
    return {"usd": 0.3}


@runstate.slots("p", max=2)
def render(url: str) -> bytes:
    return url.encode()


@runstate.limit("q", max=60, per="minute")
async def search(query: str) -> list[str]:
    return [query]


@runstate.budget("b", reserve=lambda prompt: len(prompt) / 1000, cost=lambda chunks: len(chunks) / 100)
@runstate.slots("p", units=lambda prompt: 1)
@runstate.limit("q", units=len)
def words(prompt: str) -> Iterator[str]:
    yield prompt


@runstate.slots("p")
async def awords(prompt: str) -> AsyncIterator[str]:
    yield prompt


async def blocks_and_streams() -> None:
    assert_type(words("a"), Iterator[str])
    assert_type(awords("a"), AsyncIterator[str])
    words(1)  # type: ignore[arg-type]
    with runstate.limit("q") as context, runstate.budget("b", reserve=1) as call:
        assert_type(context, runstate.LimitContext)
        call.report_cost("0.5")
    assert_type(runstate.limit("q", words, cost=len, key=lambda prompt: prompt)("a"), Iterator[str])
    runstate.take("q", key=None)  # type: ignore[arg-type]
    async with runstate.limit("q"), runstate.budget("b", reserve=1) as call:
        assert_type(call.signal.is_set(), bool)


async def verbs() -> None:
    assert_type(render("a"), bytes)
    assert_type(runstate.slots("p", render)("a"), bytes)
    assert_type(await search("a"), list[str])
    assert_type(await ask("a"), dict[str, float])
    assert_type(runstate.budget("b", render, reserve=1)("a"), bytes)
    assert_type(runstate.once(render, name="once")("a"), bytes)
    runstate.once(attempts="3")  # type: ignore[call-overload]
    runstate.slots("p", maximum=2)  # type: ignore[call-overload]
    runstate.budget("b", limit=50)  # type: ignore[call-overload]
    runstate.setup(limits={"q": {"max": 60, "per": "minute"}}, budgets={"b": {"limit": 50}})
    await runstate.asleep("nap", until=datetime.now().astimezone())
    runstate.together("all", 3, timeout="10m")
    with runstate.slots("p") as context:
        assert_type(context, runstate.RunContext)
    async with runstate.slots("p") as context:
        assert_type(context.signal.is_set(), bool)


@runstate.queue("review", slots="p", concurrency=4)
def review(document: str) -> dict[str, int]:
    return {document: 1}


@runstate.queue("summary", budget={"name": "b", "reserve": 0.4})
async def summary(documents: list[str]) -> str:
    return documents[0]


@runstate.agent("research", pause_after=None)
async def research(topic: str) -> list[str]:
    return [topic]


async def work() -> None:
    assert_type(await research.agather(["a"]), list[list[str]])
    assert_type(runstate.agent("render", render, attempts=3)("a"), bytes)
    assert_type(review("a"), dict[str, int])
    assert_type(await summary(["a"]), str)
    assert_type(review.send("a"), runstate.Job[dict[str, int]])
    assert_type((await summary.asend(["a"])).result(timeout="5m"), str)
    assert_type(
        review.gather(["a", "b"], need=1, accept=lambda result, document: document in result), list[dict[str, int]]
    )
    assert_type(await summary.agather([["a"]], progress=True), list[str])
    assert_type(review.gather(["a"], return_exceptions=True), list[dict[str, int] | runstate.TaskFailedError])
    assert_type(runstate.queue("render", render)("a"), bytes)
    runstate.queue("elsewhere").send({"any": "thing"}).result()
    await runstate.aserve(queues=[review, summary], concurrency=2)


async def watching(client: AsyncRunstate, blocking: Runstate) -> None:
    async for seen in client.events.watch(types=["claim.lapsed"]):
        assert_type(seen["cursor"], str)
    for event in runstate.events(types=["task.failed"]):
        assert_type(event, runstate.RunEvent)
    async for event in runstate.aevents():
        assert_type(event.at, datetime)
    assert_type(blocking.events.list(limit=3)["nextCursor"], str)
    assert_type((await client.diagnostics.run("r"))["workers"][0]["keys"], list[str])
    assert_type(runstate.status().workers[0].lease_expires_at, "datetime | None")


def errors(error: runstate.RunstateError) -> None:
    assert_type(error.code, str)
    assert_type(error.retry_after, "float | None")
    runstate.ConflictError("held", code="CLAIM_HELD")
    runstate.ConflictError("CLAIM_HELD", 409, "held")


async def mailboxes(client: AsyncRunstate, run: ScopeHandle) -> None:
    assert_type((await client.mailboxes.ensure("m", mode="WORK"))["maxAttempts"], int)
    box = run.mailbox("m")
    needs: TaskRequirements = {"pools": [{"name": "p", "units": 1}], "budgets": [{"name": "b", "reserveMinor": "5"}]}
    ticket = await box.submit({"a": 1}, key="k", requirements=needs)
    await box.submit(1, key="l", requirements={"quotas": [{"name": "q", "units": 1}]})
    assert_type(ticket, TaskTicket)
    assert_type((await ticket.result())["reason"], "str | None")
    assert_type((await ticket.await_admission())["attempt"], int)
    assert_type(await box.receive(wait_ms=500), "Delivery | None")
    work = await box.admit()
    if work is not None:
        assert_type(work, AdmittedWork)
        assert_type(work.resources["grants"], "list[str]")
        async with work.delivery as delivery:
            assert_type(delivery, Delivery)

    async def handler(data: dict[str, int], delivery: Delivery) -> int:
        return data["a"]

    def plain(data: Any, delivery: Delivery) -> None: ...

    await box.consume(handler, on_error=lambda error, delivery: delivery.reject(error))
    await box.consume(plain, admit=True)
    group = await run.groups.create(mailbox="m", condition="N_ACCEPTED", threshold=2)
    assert_type(await group.submit(1, key="k"), TaskTicket)
    assert_type((await group.wait())["outcome"], "str | None")


def blocking_mailboxes(run: BlockingScopeHandle) -> None:
    box = run.mailbox("m")
    assert_type(box.submit(1, key="k"), BlockingTaskTicket)
    assert_type(box.receive(), "BlockingDelivery | None")
    assert_type(box.send(1)["messageId"], str)
    assert_type(run.child().id, str)
    box.submit(1)  # type: ignore[call-arg]
    box.size()  # type: ignore[attr-defined]

    def handler(data: int, delivery: BlockingDelivery) -> None: ...

    box.consume(handler, on_error=lambda error, delivery: print(error))
