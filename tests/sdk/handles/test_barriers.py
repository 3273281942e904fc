"""Tests for the async and blocking barrier handles."""

import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.harness.cluster import Space
from runstate import AsyncRunstate, BarrierCancelledError, ConflictError, Runstate, ScopeHandle, WaitTimeoutError
from tests.clients.program import ClientProgram
from tests.sdk.support.settings import empty_space, in_a_run, options


@pytest.fixture
def blocking(shared_space: Space) -> Iterator[Runstate]:
    with Runstate(**options(shared_space)) as client:
        yield client


def test_barrier_releases_only_after_all_arrive(shared_space: Space) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        barrier, came = await run.barriers.create(target=20), 0

        async def member(number: int) -> None:
            nonlocal came
            await asyncio.sleep(number * 0.002)
            came += 1
            there = await barrier.arrive(key=f"m{number}")
            await barrier.wait(epoch=there["epoch"])
            assert came == 20

        await asyncio.gather(*[member(number) for number in range(20)])
        assert (await barrier.arrive(key="m1"))["state"] == "RELEASED"
        with pytest.raises(ConflictError) as caught:
            await barrier.arrive(key="late")
        assert caught.value.code == "BARRIER_RELEASED"

    in_a_run(shared_space, work)


def test_barrier_is_reusable_across_epochs(blocking: Runstate) -> None:
    """A slow member continues even if the next round has already begun."""
    barrier = blocking.scopes.create().barriers.create(target=3, name="rounds")
    rounds: list[int] = []

    def member(name: str) -> None:
        for number in range(1, 11):
            barrier.arrive(key=name, epoch=number)
            barrier.wait(epoch=number)
            rounds.append(number)
            barrier.reset(epoch=number)

    threads = [threading.Thread(target=member, args=[name]) for name in "abc"]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert rounds == sorted(rounds)
    assert (len(rounds), barrier.status()["epoch"]) == (30, 11)


def test_barrier_wait_ends_on_timeout_or_cancelled_run(blocking: Runstate) -> None:
    run = blocking.scopes.create()
    barrier = run.barriers.create(target=2, name="two")
    assert run.barriers.create(target=2, name="two").id == barrier.id
    with pytest.raises(ConflictError, match="target"):
        run.barriers.create(target=3, name="two")
    barrier.arrive(key="a")
    with pytest.raises(WaitTimeoutError, match="1 of 2"):
        run.barriers.get(barrier.id).wait(timeout_ms=100)
    with pytest.raises(ConflictError):
        barrier.reset()
    ending = threading.Timer(0.2, run.cancel)
    ending.start()
    with pytest.raises(BarrierCancelledError):
        barrier.wait()
    ending.join()


@pytest.mark.slow
def test_barrier_program_matches_the_released_client(tmp_path: Path) -> None:
    seen = []
    for version in ("0.2.0", "ours"):
        with (
            empty_space() as (space, node),
            ClientProgram(version, "barrier_life.py", space, node, tmp_path, node.url, node.url) as program,
        ):
            seen.append(program.finish())
    assert seen[0] == seen[1]
