"""Tests for `slots` as a decorator and a context manager, sync and async, within one process and across processes."""

import asyncio
import threading
import time
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Cluster, Space
from chaos.harness.concurrency import peak_units
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, eventually
from runstate import (
    ConfigError,
    ConflictError,
    LeaseLostError,
    NotFoundError,
    Runstate,
    StoppedError,
    TimeoutError,
    ValidationError,
)
from runstate.testing import Server
from tests.clients.held_units import all_holds
from tests.clients.program import ClientProgram
from tests.clients.worker_group import WorkerGroup
from tests.sdk.support.settings import options

_names = count()


@pytest.fixture
def client(shared_space: Space, request: pytest.FixtureRequest) -> Iterator[Runstate]:
    """A client in a new run."""
    with Runstate(**options(shared_space, run=request.node.name)) as made:
        yield made


@pytest.fixture
def pool() -> str:
    """A unique pool name."""
    return f"pool {next(_names)}"


def looked(space: Space, name: str) -> dict[str, Any]:
    (found,) = [row for row in space.do(space.cluster.nodes[0], "GET", "/permits")["permits"] if row["name"] == name]
    return dict(found)


def until_free(space: Space, name: str) -> None:
    eventually(
        lambda: (looked(space, name)["unitsInUse"], looked(space, name)["waiting"]) == (0, 0),
        within_seconds=BEFORE_EXPIRY_SECONDS,
        what=lambda: f"a free pool: {looked(space, name)}",
    )


def test_concurrent_calls_never_exceed_the_slots(shared_space: Space, client: Runstate, pool: str) -> None:
    inside: list[int] = []
    highest: list[int] = []

    def enter(number: int) -> None:
        inside.append(number)
        highest.append(len(inside))

    @client.slots(pool, max=2)
    def render(number: int) -> int:
        """A page."""
        context = client.context()
        assert context is not None
        assert (context.run.id, context.signal.is_set()) == (client.run_id(), False)
        enter(number)
        time.sleep(0.05)
        inside.remove(number)
        return number

    @client.slots(pool, max=2)  # the first call creates the pool
    async def render_async(number: int) -> int:
        enter(number)
        await asyncio.sleep(0.05)
        inside.remove(number)
        return number

    async def main() -> list[int]:
        plain = [asyncio.to_thread(render, number) for number in range(5)]
        return await asyncio.gather(*plain, *[render_async(number) for number in range(5, 10)])

    assert asyncio.run(main()) == list(range(10))
    assert max(highest) == 2
    assert (render.__name__, render.__doc__, client.context()) == ("render", "A page.", None)
    assert looked(shared_space, pool)["unitsInUse"] == 0


def test_a_block_holds_its_slots(shared_space: Space, client: Runstate, pool: str) -> None:
    slots = client.slots(pool, max=3, units=1)
    with slots as outer, slots as inner:
        assert (outer.run, inner.run) == (inner.run, outer.run)
        assert client.context() is inner
        assert looked(shared_space, pool)["unitsInUse"] == 2
    assert looked(shared_space, pool)["unitsInUse"] == 0
    with pytest.raises(LookupError), slots:
        raise LookupError
    assert looked(shared_space, pool)["unitsInUse"] == 0

    async def main() -> None:
        async def enter() -> None:
            async with slots as context:
                assert client.context() is context
                await asyncio.sleep(0.02)

        await asyncio.gather(*[enter() for _ in range(9)])
        async with slots, slots, slots:
            assert looked(shared_space, pool)["unitsInUse"] == 3
        with pytest.raises(LookupError):
            async with slots:
                raise LookupError

    asyncio.run(main())
    assert (client.context(), looked(shared_space, pool)["unitsInUse"]) == (None, 0)


def test_failed_call_releases_its_slot(shared_space: Space, client: Runstate, pool: str) -> None:
    @client.slots(pool, max=1)
    def work() -> None:
        raise LookupError

    for _ in range(2):
        with pytest.raises(LookupError):
            work()
    assert looked(shared_space, pool)["unitsInUse"] == 0


def test_rejects_invalid_and_conflicting_slot_options(client: Runstate, pool: str) -> None:
    with pytest.raises(ConfigError, match="max"):
        client.slots(pool, max=0)
    with pytest.raises(ConfigError, match="units"):
        client.slots(pool, units=1.5)  # type: ignore[call-overload]
    with pytest.raises(ConfigError, match="timeout"):
        client.slots(pool, timeout="soon")
    with pytest.raises(ConfigError, match="slots"):
        client.slots("")
    with pytest.raises(NotFoundError, match=pool), client.slots(pool):
        pass
    with client.slots(pool, max=2):
        pass
    with pytest.raises(ConflictError, match="max=2, not max=3") as caught, client.slots(pool, max=3):
        pass
    assert caught.value.details["differs"] == ["units"]
    with pytest.raises(ValidationError, match=r"units: must be at most 2, .* not 3"), client.slots(pool, units=3):
        pass
    with client.slots(pool, units=2), pytest.raises(TimeoutError), client.slots(pool, timeout="300ms"):
        pass


def test_the_end_of_the_run_ends_waits_and_takes_the_slot(
    memory_server: Server, shared_space: Space, client: Runstate, pool: str
) -> None:
    ends: list[type[BaseException]] = []
    client.pools.ensure(pool, capacity=1)

    async def hold() -> None:
        async with client.slots(pool):
            await asyncio.sleep(600)

    def wait() -> None:
        with client.slots(pool):
            pass

    def note(work: Any) -> None:
        try:
            work()
        except StoppedError as error:
            ends.append(type(error))

    holding = threading.Thread(target=note, args=[lambda: asyncio.run(hold())])
    holding.start()
    eventually(lambda: looked(shared_space, pool)["unitsInUse"] == 1, within_seconds=BEFORE_EXPIRY_SECONDS, what="held")
    waiting = threading.Thread(target=note, args=[wait])
    waiting.start()
    eventually(lambda: looked(shared_space, pool)["waiting"] == 1, within_seconds=BEFORE_EXPIRY_SECONDS, what="in line")
    with Runstate(**options(shared_space, run=client._space.session.options.run)) as other:
        other.stop()
    waiting.join(BEFORE_EXPIRY_SECONDS)
    assert ends
    memory_server.advance(0)  # triggers a renewal
    holding.join(BEFORE_EXPIRY_SECONDS)
    assert len(ends) == 2
    until_free(shared_space, pool)


@pytest.mark.slow
def test_a_cancelled_block_leaves_no_slot(shared_space: Space, client: Runstate, pool: str) -> None:
    """Cancel at many points: before, during and after acquiring the slot."""
    client.pools.ensure(pool, capacity=1)

    async def main() -> None:
        async def enter() -> None:
            async with client.slots(pool):
                await asyncio.sleep(0.002)

        for step in range(40):
            entering = [asyncio.ensure_future(enter()) for _ in range(2)]
            await asyncio.sleep(step * 0.0005)
            for task in entering:
                task.cancel()
            await asyncio.wait(entering)
            assert client.context() is None

    asyncio.run(main())
    until_free(shared_space, pool)


@pytest.mark.slow
def test_many_blocks_that_are_cancelled_at_once_leave_no_slot(shared_space: Space, client: Runstate, pool: str) -> None:
    """Each block cleans up its own request while the others do the same."""
    client.pools.ensure(pool, capacity=1)

    async def main() -> None:
        async def enter() -> None:
            async with client.slots(pool):
                await asyncio.sleep(0.002)

        for step in range(8):
            entering = [asyncio.ensure_future(enter()) for _ in range(24)]
            await asyncio.sleep(0.005 + step * 0.005)
            for task in entering:
                task.cancel()
            await asyncio.wait(entering)

    asyncio.run(main())
    until_free(shared_space, pool)


def test_lost_slot_raises_lease_lost(memory_server: Server, shared_space: Space, client: Runstate, pool: str) -> None:
    """Another client releases the slot with its token."""
    node = shared_space.cluster.nodes[0]

    def lose() -> None:
        (hold,) = client._space.session.leases._renewing
        grant = looked(shared_space, pool)["grants"][0]["id"]
        shared_space.do(node, "POST", f"/grants/{grant}/release", {"token": hold.body["token"]})
        memory_server.advance(0)  # triggers a renewal

    @client.slots(pool, max=1)
    async def work() -> None:
        lose()
        await asyncio.sleep(600)

    with pytest.raises(LeaseLostError):
        asyncio.run(work())

    @client.slots(pool)
    def plain() -> None:
        lose()
        context = client.context()
        assert context is not None
        assert context.signal.wait(BEFORE_EXPIRY_SECONDS)

    with pytest.raises(LeaseLostError):
        plain()


@pytest.mark.slow
@pytest.mark.real_time("the five-second lease of a killed process expires, while the others renew theirs")
def test_processes_with_this_client_and_released_ones_share_slots(
    shared_space: Space, tmp_path: Path, pool: str
) -> None:
    (node,) = shared_space.cluster.nodes
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=pool) as crowd:
        for version in ("ours", "ours", "0.3.0"):
            crowd.start(version, "slots_on_and_on.py", node, pool, 2)
        dying = crowd.start("ours", "slots_on_and_on.py", node, pool, 2)
        dying.wait_for("took")
        crowd.kill(dying)
        crowd.more(lambda: crowd.count("took"), 30)
        for program in crowd.living:
            program.wait_for("took")  # SIGTERM would kill a program that is still starting
        crowd.terminate()
    assert peak_units(all_holds(crowd.programs)) == 2
    until_free(shared_space, pool)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_slots_and_limits_hold_through_the_loss_of_the_leader(
    shared_cluster: Cluster, cluster_space: Space, tmp_path: Path, pool: str
) -> None:
    with WorkerGroup(cluster_space, tmp_path, RUNSTATE_RUN=pool) as crowd:
        for node in shared_cluster.followers() * 2:
            crowd.start("ours", "slots_on_and_on.py", node, pool, 2)
            crowd.start("ours", "quota_on_and_on.py", node, pool, 1, 10)
        crowd.over_a_leaders_death(lambda: min(crowd.count("took") - crowd.count("called"), crowd.count("called")), 15)
        crowd.terminate()
    slots = [program for program in crowd.programs if "slots" in program.program.name]
    assert peak_units(all_holds(slots)) == 2
    until_free(cluster_space, pool)


@pytest.mark.slow
def test_slot_programs_of_released_clients_run(shared_space: Space, tmp_path: Path) -> None:
    (node,) = shared_space.cluster.nodes
    with ClientProgram("ours", "slots_many.py", shared_space, node, tmp_path, 2, 4, 1, RUNSTATE_RUN="many") as program:
        assert program.finish()["done"] == 6
    with ClientProgram("ours", "slots_ends.py", shared_space, node, tmp_path, RUNSTATE_RUN="ends") as program:
        seen = program.finish()
    assert seen == {
        "unknown": "NotFoundError",
        "first": "fine",
        "differing": "ConflictError",
        "too many": "ValidationError",
        "second": "fine",
        "timeout": "TimeoutError",
        "after it": "fine",
        "waits": True,
        "stopped": "ScopeCancelledError",
    }
    until_free(shared_space, "ends")
