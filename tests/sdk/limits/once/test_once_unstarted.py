"""A `once` call whose function never started uses no attempt."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate import BudgetExceededError, OnceFailedError, Runstate
from runstate._core.identity.keys import work_key
from runstate._core.runtime.loop import run_sync
from runstate._core.session.lease_renewer import LeaseRenewer
from runstate.limits.once import held_keys

pytestmark = pytest.mark.slow

REFUSALS = 25  # more than the lease expiries that fail a key


@pytest.fixture
def rs(fresh: Runstate) -> Runstate:
    fresh.setup(budgets={"llm": {"limit": 1}})
    return fresh


def refused(rs: Runstate, call: Callable[[], object], times: int) -> None:
    other = rs.scopes.create().budget("llm").reserve(amount="0.60")
    for _ in range(times):
        with pytest.raises(BudgetExceededError):
            call()
    other.void(usage_key="unused")


def attempt(rs: Runstate) -> int:
    context = rs.context()
    assert context is not None
    return context.attempt


def test_budget_rejections_between_failures_use_no_attempt(rs: Runstate) -> None:
    attempts = []

    @rs.once
    @rs.budget("llm", reserve=0.60)
    def research() -> None:
        attempts.append(attempt(rs))
        raise LookupError("no such company")

    for expected in (LookupError, LookupError, OnceFailedError):
        refused(rs, research, REFUSALS)
        with pytest.raises(expected):
            research()
    with pytest.raises(OnceFailedError, match="no such company") as caught:
        research()
    assert (attempts, caught.value.attempts) == ([1, 2, 3], 3)


def test_a_stored_count_of_unstarted_attempts_is_subtracted(rs: Runstate) -> None:
    attempts = []

    @rs.once(attempts=2, name="research")
    def research() -> None:
        attempts.append(attempt(rs))
        raise LookupError("no such company")

    target = {"scopeId": rs.run_id(), "key": work_key("research", ())}
    held = run_sync(held_keys.acquire(rs._space, target, "once", 600))
    run_sync(held.finish("fail", error="refused [attempts that never started: 1]", maxAttempts=held_keys.ATTEMPTS_MAX))
    for expected in (LookupError, OnceFailedError, OnceFailedError):
        with pytest.raises(expected, match="no such company") as caught:
            research()
    assert (attempts, caught.value.attempts) == ([1, 2], 2)
    assert "never started" not in str(caught.value)


def test_waiters_take_over_from_a_refused_caller(rs: Runstate) -> None:
    @rs.once(attempts=1, lease="10m")
    @rs.budget("llm", reserve=0.60)
    async def research() -> int:
        return attempt(rs)

    async def together() -> list[Any]:
        return await asyncio.gather(*[research() for _ in range(REFUSALS)], return_exceptions=True)

    other = rs.scopes.create().budget("llm").reserve(amount="0.60")
    assert all(isinstance(error, BudgetExceededError) for error in asyncio.run(together()))
    other.void(usage_key="unused")
    assert asyncio.run(together()) == [1] * REFUSALS


def test_cancelling_while_waiting_for_a_slot_uses_no_attempt(rs: Runstate) -> None:
    @rs.once(attempts=1, lease="10m")
    @rs.slots("gpu", max=1)
    async def render() -> int:
        return attempt(rs)

    @rs.slots("gpu", max=1)
    async def occupy() -> None:
        for step in range(REFUSALS):
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(render(), step * 0.002)

    asyncio.run(occupy())
    assert asyncio.run(render()) == 1


def test_cancelling_just_after_the_grant_releases_the_key(rs: Runstate, monkeypatch: pytest.MonkeyPatch) -> None:
    @rs.once(attempts=1, lease="10m")
    async def render() -> int:
        return attempt(rs)

    async def main() -> int:
        async def cancel_caller(*_: object) -> None:
            monkeypatch.undo()
            first.get_loop().call_soon_threadsafe(first.cancel)
            await asyncio.Event().wait()

        monkeypatch.setattr(LeaseRenewer, "begin_after_wait", cancel_caller)
        first = asyncio.ensure_future(render())
        await asyncio.wait([first])
        assert first.cancelled()
        return await asyncio.wait_for(render(), HANG_SECONDS)

    assert asyncio.run(main()) == 1


def test_budget_rejection_inside_the_body_uses_an_attempt(rs: Runstate) -> None:
    ask = rs.budget("llm", reserve=0.60)(lambda: attempt(rs))

    @rs.once
    def research() -> int:
        return ask()

    refused(rs, research, 2)
    assert research() == 3
