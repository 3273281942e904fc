"""Tests for the async and blocking task group handles: completion conditions and cancellation of remaining tasks."""

import asyncio
from collections.abc import Iterator

import pytest

from chaos.harness.cluster import Space
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS
from runstate import (
    AsyncRunstate,
    BlockingMailboxRef,
    BlockingTaskTicket,
    ConflictError,
    NotFoundError,
    Runstate,
    WaitTimeoutError,
)
from tests.sdk.support.settings import options


@pytest.fixture
def client(shared_space: Space) -> Iterator[Runstate]:
    with Runstate(**options(shared_space)) as made:
        made.mailboxes.ensure("drafts")
        yield made


def finish(box: BlockingMailboxRef, count: int) -> None:
    """Complete this many tasks of the child runs."""
    for _ in range(count):
        delivery = box.receive(include_descendants=True, wait_ms=BEFORE_EXPIRY_SECONDS * 1000)
        assert delivery is not None
        delivery.complete(result={"payload": delivery.data})


def states(tickets: list[BlockingTaskTicket]) -> list[str]:
    return [ticket.status()["state"] for ticket in tickets]


def test_first_accepted_task_finalizes_the_group(client: Runstate) -> None:
    run = client.scopes.create()
    group = run.groups.create(mailbox="drafts", condition="FIRST_ACCEPTED")
    tickets = [group.submit(number, key=str(number)) for number in range(3)]
    assert group.submit(0, key="0").id == tickets[0].id
    with pytest.raises(ConflictError):
        group.accept(tickets[0].id)
    finish(run.mailbox("drafts"), 2)
    assert group.reject(tickets[0].id)["state"] == "OPEN"
    with pytest.raises(ConflictError):
        group.accept(tickets[0].id)
    with pytest.raises(WaitTimeoutError, match="not finalized"):
        group.wait(timeout_ms=50)
    assert group.accept(tickets[1].id)["state"] == "FINALIZED"
    assert group.wait() == {"outcome": "SUCCEEDED", "outcomeReason": "accepted"}
    assert states(tickets) == ["SUCCEEDED", "SUCCEEDED", "CANCELLED"]
    with pytest.raises(ConflictError):
        group.submit(4, key="4")
    with pytest.raises(ConflictError):
        group.seal()
    assert group.close()["outcome"] == "SUCCEEDED"


def test_n_accepted_group_succeeds_or_becomes_unreachable(client: Runstate) -> None:
    run = client.scopes.create()
    for good, outcome in ((2, ("SUCCEEDED", "accepted")), (1, ("FAILED", "unreachable"))):
        group = run.groups.create(mailbox="drafts", condition="N_ACCEPTED", threshold=2, expected_members=3)
        tickets = [group.submit(number, key=str(number), priority=-number) for number in range(3)]
        assert group.status()["state"] == "SEALED"
        finish(run.mailbox("drafts"), 3)
        for ticket in tickets[:good]:
            group.accept(ticket.id)
        for ticket in tickets[good:]:
            group.reject(ticket.id)
        decided = client.scope(run.id).groups.by_id(group.id).wait()
        assert (decided["outcome"], decided["outcomeReason"]) == outcome


def test_all_terminal_group_succeeds_when_every_task_has_ended(client: Runstate) -> None:
    run = client.scopes.create()
    outside = run.mailbox("drafts").submit("from outside", key="k")
    group = run.groups.create(mailbox="drafts", condition="ALL_TERMINAL")
    group.submit("inside", key="k")
    assert group.join_task(outside.id)["members"] == 2
    group.close()
    finish(run.mailbox("drafts"), 2)
    assert group.wait() == {"outcome": "SUCCEEDED", "outcomeReason": "all_terminal"}
    assert group.status()["parentScopeId"] == run.id


def test_async_wait_returns_when_the_group_is_finalized(shared_space: Space, client: Runstate) -> None:
    async def main() -> None:
        async with AsyncRunstate(**options(shared_space)) as other:
            run = await other.scopes.create()
            with pytest.raises(NotFoundError, match="ensure"):
                await run.groups.create(mailbox="unheard", condition="FIRST_ACCEPTED")
            group = await run.groups.create(mailbox="drafts", condition="FIRST_ACCEPTED")
            ticket = await group.submit({"a": 1}, key="k")
            waiting = asyncio.ensure_future(group.wait(timeout_ms=60_000))
            delivery = await run.mailbox("drafts").receive(include_descendants=True)
            assert delivery is not None
            await delivery.complete()
            await group.accept(ticket.id)
            assert (await asyncio.wait_for(waiting, BEFORE_EXPIRY_SECONDS))["outcome"] == "SUCCEEDED"
            cancelled = await run.groups.create(mailbox="drafts", condition="ALL_TERMINAL")
            await cancelled.submit(1, key="k")
            await run.cancel()
            assert await cancelled.wait() == {"outcome": "FAILED", "outcomeReason": "scope_cancelled"}

    asyncio.run(main())
