"""Tests for the async and blocking queue handles: sending, receiving and ending deliveries."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from chaos.harness.cluster import Space
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import (
    AsyncRunstate,
    ConflictError,
    Delivery,
    LeaseLostError,
    NotFoundError,
    ResultTooLargeError,
    Runstate,
    ScopeCancelledError,
    ScopeHandle,
    ValidationError,
    WaitTimeoutError,
)
from runstate.testing import Server
from tests.sdk.support.proxy import Proxy
from tests.sdk.support.settings import options


@pytest.fixture
def blocking(shared_space: Space) -> Iterator[Runstate]:
    with Runstate(**options(shared_space)) as client:
        client.mailboxes.ensure("jobs")
        yield client


def in_a_run(space: Space, work: Callable[[AsyncRunstate, ScopeHandle], Awaitable[None]]) -> None:
    async def main() -> None:
        async with AsyncRunstate(**options(space)) as client:
            await client.mailboxes.ensure("jobs")
            await client.mailboxes.ensure("once", max_attempts=1)
            await work(client, await client.scopes.create())

    asyncio.run(main())


def state_of(space: Space, message_id: str) -> dict[str, Any]:
    return dict(space.do(space.cluster.nodes[0], "GET", f"/messages/{message_id}"))


def test_ensure_creates_a_queue_and_checks_its_settings(shared_space: Space, blocking: Runstate) -> None:
    made = blocking.mailboxes.ensure("settled", mode="INBOX", backlog_limit=2, max_attempts=3)
    assert (made["mode"], made["backlogLimit"], made["maxAttempts"]) == ("INBOX", 2, 3)
    assert blocking.mailboxes.ensure("settled") == made
    with pytest.raises(ConflictError) as caught:
        blocking.mailboxes.ensure("settled", max_attempts=4)
    assert "maxAttempts" in caught.value.details["differs"]
    with pytest.raises(ConflictError, match="INBOX"):
        blocking.mailboxes.ensure("settled", mode="WORK")
    run = blocking.scopes.create()
    for number in range(2):
        assert run.mailbox("settled").send(number)["created"]
    with pytest.raises(ConflictError) as full:
        run.mailbox("settled").send(2)
    assert full.value.code == "BACKLOG_FULL"


def test_using_an_unknown_queue_does_not_create_it(shared_space: Space, blocking: Runstate) -> None:
    run = blocking.scopes.create()
    for use in (run.mailbox("no such").receive, lambda: run.mailbox("no such").send(1)):
        with pytest.raises(NotFoundError, match="ensure"):
            use()
    blocking.mailboxes.ensure("no such")
    assert run.mailbox("no such").receive() is None


def test_message_lifecycle(shared_space: Space) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        box = run.mailbox("jobs")
        assert await box.receive() is None
        first = await box.send({"n": 1}, work_key="a")
        assert (await box.send({"n": 1}, work_key="a")) == {**first, "created": False}
        await box.send({"n": 2}, priority=5, deadline=datetime.now(UTC) + timedelta(hours=1))
        await box.send({"n": 3}, delay_seconds=3600)
        taken = [await box.receive(lease_seconds=600), await run.mailbox_by_id((await box.status())["id"]).receive()]
        assert [(one.data, one.attempt, one.scope_id) for one in taken if one] == [
            ({"n": 2}, 1, run.id),
            ({"n": 1}, 1, run.id),
        ]
        assert await box.receive(wait_ms=100) is None
        high, low = taken
        assert high is not None
        assert low is not None
        assert (high.task_id, high.deadline is None, low.deadline) == (None, False, None)
        before = high.expires_at
        await high.renew(1200)
        assert 595 < (high.expires_at - before).total_seconds() < 600 + HANG_SECONDS
        await high.complete()
        await high.complete()
        await high.retry()
        await low.retry(error=LookupError("\ud800 no"))
        again = await box.receive()
        assert again is not None
        assert (again.id, again.attempt) == (first["messageId"], 2)
        assert state_of(shared_space, again.id)["error"] == "LookupError: \\ud800 no"
        await again.reject("cannot be read")
        assert state_of(shared_space, again.id)["state"] == "DEAD"

    in_a_run(shared_space, work)


def test_subscribers_share_one_task_and_its_result(shared_space: Space, blocking: Runstate) -> None:
    run = blocking.scopes.create()
    box = run.mailbox("jobs")
    ticket = box.submit(None, key="k", subscriber_id="me")
    assert box.submit(None, key="k", subscriber_id="you").id == ticket.id
    assert ticket.status()["subscribers"] == 2
    ticket.detach("you")
    assert ticket.join("they", run.id)["subscribers"] == 2
    with pytest.raises(WaitTimeoutError, match="not ended within 50 ms"):
        ticket.result(timeout_ms=50)
    with pytest.raises(WaitTimeoutError, match="not started"):
        ticket.await_admission(timeout_ms=50)
    delivery = box.receive(wait_ms=1_000)
    assert delivery is not None
    assert (delivery.data, delivery.task_id, delivery.task_key) == (None, ticket.id, "k")
    assert ticket.await_admission()["state"] == "RUNNING"
    with pytest.raises(ValidationError, match="bytes"):
        delivery.complete(result={"bytes": 3})
    with pytest.raises(ResultTooLargeError):
        delivery.complete(result={"payload": "x" * 70_000})
    delivery.complete(result={"payload": {"bytes": 3}})
    assert run.task(ticket.id).result() == {"state": "SUCCEEDED", "outcome": {"bytes": 3}, "reason": None}


def test_a_task_that_is_cancelled_is_lost_to_its_worker(shared_space: Space) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        ticket = await run.mailbox("jobs").submit({}, key="k")
        delivery = await run.mailbox("jobs").receive()
        assert delivery is not None
        waiting = asyncio.ensure_future(ticket.result())
        assert (await ticket.cancel("no longer wanted"))["state"] == "CANCELLED"
        assert await waiting == {"state": "CANCELLED", "outcome": None, "reason": "no longer wanted"}
        with pytest.raises(LeaseLostError):
            await delivery.complete(result={"payload": 1})
        await delivery.retry()  # as a worker loop does after any error
        assert delivery.is_lost
        with pytest.raises(LeaseLostError):
            await delivery.complete()

    in_a_run(shared_space, work)


def test_delivery_block_renews_then_completes_or_retries(memory_server: Server, shared_space: Space) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        box = run.mailbox("jobs")
        ticket = await box.submit({}, key="k")
        delivery = await box.receive(lease_seconds=600)
        assert delivery is not None
        with pytest.raises(LookupError):  # noqa: PT012
            async with delivery:
                for _ in range(3):  # twice its lease; each step triggers a renewal
                    memory_server.advance(400)
                assert not delivery.is_lost
                raise LookupError("no such page")
        assert (await ticket.status())["lastError"] == "LookupError: no such page"
        again = await box.receive(lease_seconds=600)
        assert again is not None
        assert again.attempt == 2
        async with again:
            pass
        assert (await ticket.result())["state"] == "SUCCEEDED"

    in_a_run(shared_space, work)


def test_a_block_ends_when_its_delivery_is_lost(memory_server: Server, shared_space: Space, blocking: Runstate) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        ticket = await run.mailbox("jobs").submit({}, key="k")
        delivery = await run.mailbox("jobs").receive()
        assert delivery is not None
        with pytest.raises(LeaseLostError):  # noqa: PT012
            async with delivery:
                await ticket.cancel()
                memory_server.advance(0)  # triggers a renewal
                await asyncio.sleep(600)

    in_a_run(shared_space, work)
    run = blocking.scopes.create()
    ticket = run.mailbox("jobs").submit({}, key="k")
    delivery = run.mailbox("jobs").receive()
    assert delivery is not None
    with pytest.raises(LeaseLostError):  # noqa: PT012, SIM117
        with delivery:
            ticket.cancel()
            memory_server.advance(0)
            assert delivery.signal.wait(BEFORE_EXPIRY_SECONDS)


def test_completion_during_an_outage_is_recorded_afterwards(
    monkeypatch: pytest.MonkeyPatch, shared_space: Space, blocking: Runstate
) -> None:
    monkeypatch.setattr("runstate._core.session.lease_renewer.FINISH_PAUSES", (0.01, 0.01))
    ticket = blocking.scopes.create().mailbox("jobs").submit({}, key="k")
    run = ticket.status()["scopeId"]
    with (
        Proxy(shared_space.cluster.nodes[0].url) as proxy,
        Runstate(**options(shared_space, [proxy.url], retries=0)) as client,
    ):
        delivery = client.scope(run).mailbox("jobs").receive(lease_seconds=600)
        assert delivery is not None
        with delivery:
            outage = iter([True] * 3)
            proxy.lose(lambda request: next(outage, False))
        assert not list(outage)
        assert ticket.result()["state"] == "SUCCEEDED"


def test_a_block_that_is_cancelled_leaves_its_delivery_to_others(shared_space: Space) -> None:
    """The cancellation uses an attempt. Otherwise a handler that always times out would be retried forever."""

    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        box = run.mailbox("jobs")
        await box.send(1)
        entered = asyncio.Event()

        async def hold() -> None:
            delivery = await box.receive(lease_seconds=600)
            assert delivery is not None
            async with delivery:
                entered.set()
                await asyncio.sleep(600)

        holding = asyncio.ensure_future(hold())
        await entered.wait()
        holding.cancel()
        with pytest.raises(asyncio.CancelledError):
            await holding
        again = await box.receive()
        assert again is not None
        assert again.attempt == 2

    in_a_run(shared_space, work)


def test_cancellation_while_entering_a_block_returns_the_delivery(shared_space: Space) -> None:
    """Cancel at many points around the start of renewals."""

    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        async def enter(delivery: Delivery) -> None:
            async with delivery:
                await asyncio.sleep(600)

        for step in range(25):
            box = (await run.child()).mailbox("jobs")
            await box.send(step)
            delivery = await box.receive(lease_seconds=600)
            assert delivery is not None
            entering = asyncio.ensure_future(enter(delivery))
            await asyncio.sleep(step * 0.00005)
            entering.cancel()
            with pytest.raises(asyncio.CancelledError):
                await entering
            again = await box.receive(wait_ms=BEFORE_EXPIRY_SECONDS * 1000)
            assert again is not None
            await again.complete()

    in_a_run(shared_space, work)


@pytest.mark.slow
@pytest.mark.parametrize("wait_ms", [0, 20_000])
@pytest.mark.parametrize("admission", [False, True])
def test_cancelled_receive_uses_no_attempt(shared_space: Space, wait_ms: int, admission: bool) -> None:
    """Cancel at many points around a message's arrival. Its only attempt must remain unused."""

    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        async def ask(box: Any, wait_ms: int) -> Any:
            if admission:
                work = await box.admit(lease_seconds=600, wait_ms=wait_ms)
                return None if work is None else work.delivery
            return await box.receive(lease_seconds=600, wait_ms=wait_ms)

        for step in range(25):
            box = (await run.child()).mailbox("once")
            if not wait_ms:
                await box.submit(step, key="k")
            asking = asyncio.ensure_future(ask(box, wait_ms))
            if wait_ms:
                await asyncio.sleep(0.01)
                await box.submit(step, key="k")
            await asyncio.sleep(step * 0.0004)
            asking.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                delivery = await asking
                assert delivery is not None
                await delivery.complete()
                continue
            delivery = await ask(box, BEFORE_EXPIRY_SECONDS * 1000)
            assert (delivery.data, delivery.attempt) == (step, 1)
            await delivery.complete()

    in_a_run(shared_space, work)


def test_completion_is_sent_even_if_its_caller_is_cancelled(shared_space: Space) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        for step in range(10):
            ticket = await run.mailbox("jobs").submit(step, key=str(step))
            delivery = await run.mailbox("jobs").receive()
            assert delivery is not None
            completing = asyncio.ensure_future(delivery.complete(result={"payload": step}))
            await asyncio.sleep(step * 0.0003)
            completing.cancel()
            await asyncio.wait([completing])
            if step:
                assert (await ticket.result())["outcome"] == step

    in_a_run(shared_space, work)


def test_ended_run_delivers_nothing_but_accepts_completions(shared_space: Space, blocking: Runstate) -> None:
    run = blocking.scopes.create()
    ticket = run.child().mailbox("jobs").submit(1, key="k")
    assert run.mailbox("jobs").receive() is None
    delivery = run.mailbox("jobs").receive(include_descendants=True)
    assert delivery is not None
    run.cancel()
    with pytest.raises(ScopeCancelledError):
        run.mailbox("jobs").receive(wait_ms=20_000)
    with pytest.raises(ScopeCancelledError):
        run.mailbox("jobs").submit(1, key="l")
    with pytest.raises(LeaseLostError):
        delivery.renew()
    delivery.complete(result={"payload": "done"})
    assert ticket.result()["outcome"] == "done"


def test_a_pickled_mailbox_and_ticket_work(shared_space: Space, blocking: Runstate) -> None:
    import pickle  # noqa: TID251  users hand handles to other processes

    box = blocking.scopes.create().mailbox("jobs")
    copy = pickle.loads(pickle.dumps(box))
    ticket = pickle.loads(pickle.dumps(copy.submit(1, key="k")))
    assert ticket.status()["state"] == "PENDING"
    eventually(box.receive, what="the message")
