"""Tests for `limit` and `take` in sync and async code, within one process and across processes."""

import asyncio
import threading
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest

from chaos.harness.cluster import Space
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS
from runstate import ConfigError, ConflictError, Runstate, StoppedError, TimeoutError, ValidationError
from tests.clients.program import ClientProgram
from tests.clients.worker_group import WorkerGroup
from tests.sdk.handles.test_quotas import looked, until_waiting, widen
from tests.sdk.support.settings import options

_names = count()


@pytest.fixture
def client(shared_space: Space, request: pytest.FixtureRequest) -> Iterator[Runstate]:
    """A client in a new run."""
    with Runstate(**options(shared_space, run=request.node.name)) as made:
        yield made


@pytest.fixture
def quota() -> str:
    """A unique quota name."""
    return f"limit {next(_names)}"


def test_units_are_taken_before_each_call(shared_space: Space, client: Runstate, quota: str) -> None:
    @client.limit(quota, max=1000, per="day", units=2)
    def search(query: str) -> str:
        """What is found."""
        context = client.context()
        assert context is not None
        assert context.run.id == client.run_id()
        return query.upper()

    @client.limit(quota)
    async def search_async(query: str) -> str:
        return query.upper()

    async def main() -> list[str]:
        await client.atake(quota, units=10)
        return await asyncio.gather(*[search_async(letter) for letter in "abc"])

    assert (search("a"), search(query="b"), search.__doc__) == ("A", "B", "What is found.")
    assert asyncio.run(main()) == ["A", "B", "C"]
    client.take(quota)
    assert looked(shared_space, quota)["consumed"] == 2 + 2 + 10 + 3 + 1
    assert client.limit(quota, lambda: 7)() == 7


def test_a_call_waits_for_its_units(shared_space: Space, client: Runstate, quota: str) -> None:
    ran: list[int] = []

    @client.limit(quota, max=1, per="1d")
    def call(number: int) -> None:
        ran.append(number)

    call(0)
    with pytest.raises(TimeoutError, match="failed to take 1 unit within 300 ms"):
        client.limit(quota, call, timeout="300ms")(1)
    waiting = threading.Thread(target=call, args=[2])
    waiting.start()
    until_waiting(shared_space, quota, 1)
    assert ran == [0]
    widen(shared_space, quota, 2)
    waiting.join(BEFORE_EXPIRY_SECONDS)
    assert ran == [0, 2]


def test_rejects_invalid_and_conflicting_limit_options(client: Runstate, quota: str) -> None:
    for fault, wrong in (
        ("both max and per", {"max": 3}),
        ("both max and per", {"per": "minute"}),
        ("max", {"max": 0, "per": "minute"}),
        ("per", {"max": 1, "per": "fortnight"}),
        ("units", {"units": 0}),
        ("timeout", {"timeout": -1}),
    ):
        with pytest.raises(ConfigError, match=fault):
            client.limit(quota, **wrong)  # type: ignore[call-overload]
    with pytest.raises(ConfigError, match="expected a function"):
        client.limit(quota, 3)  # type: ignore[call-overload]
    client.limit(quota, len, max=3, per="day")("")
    with pytest.raises(ConflictError, match="max=3 and per='day', not max=4 and per='hour'") as caught:
        client.limit(quota, len, max=4, per="hour")("")
    assert sorted(caught.value.details["differs"]) == ["unitsLimit", "windowSeconds"]
    assert (caught.value.code, caught.value.status) == ("CONFLICT", 409)
    with pytest.raises(ValidationError, match="units"):
        client.take(quota, units=4)


def test_the_end_of_the_run_ends_the_wait(shared_space: Space, client: Runstate, quota: str) -> None:
    client.limit(quota, len, max=1, per="day")("")
    ends: list[BaseException] = []

    def wait() -> None:
        try:
            client.take(quota)
        except StoppedError as error:
            ends.append(error)

    waiting = threading.Thread(target=wait)
    waiting.start()
    until_waiting(shared_space, quota, 1)
    client.stop()
    waiting.join(BEFORE_EXPIRY_SECONDS)
    assert len(ends) == 1
    with pytest.raises(StoppedError):
        client.limit(quota, len)("")


def test_cancelled_call_leaves_the_wait_queue(shared_space: Space, client: Runstate, quota: str) -> None:
    client.limit(quota, len, max=1, per="day")("")

    async def main() -> None:
        for step in range(30):
            waiting = asyncio.ensure_future(client.atake(quota))
            await asyncio.sleep(step * 0.0005)
            waiting.cancel()
            await asyncio.wait([waiting])

    asyncio.run(main())
    until_waiting(shared_space, quota, 0)
    assert looked(shared_space, quota)["consumed"] == 1


@pytest.mark.slow
def test_processes_with_this_client_and_a_released_one_share_a_limit(
    shared_space: Space, tmp_path: Path, quota: str
) -> None:
    (node,) = shared_space.cluster.nodes
    begun = shared_space.do(node, "GET", "/watch?waitSeconds=0")["nextCursor"]
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=quota) as crowd:
        for version in ("ours", "ours", "0.3.0"):
            crowd.start(version, "quota_on_and_on.py", node, quota, 2, 10)
        crowd.more(lambda: crowd.count("called"), 20)
        for program in crowd.programs:
            program.wait_for("called")  # SIGTERM would kill a program that is still starting
        crowd.terminate()
        told = crowd.count("called")

    id_ = looked(shared_space, quota)["id"]
    path = f"/watch?cursor={begun}&types=allowance.consumed&aggregate=allowance:{id_}&limit=1000&waitSeconds=0"
    seconds = [event["createdAt"][:19] for event in shared_space.do(node, "GET", path)["events"]]
    assert len(seconds) == told
    assert max(seconds.count(second) for second in set(seconds)) <= 5


@pytest.mark.slow
def test_limit_programs_of_released_clients_run(shared_space: Space, tmp_path: Path) -> None:
    (node,) = shared_space.cluster.nodes
    many = (4, 10, "2s", 2)
    with ClientProgram("ours", "quota_many.py", shared_space, node, tmp_path, *many, RUNSTATE_RUN="many") as program:
        assert program.finish()["made"] == list(range(4))
    with ClientProgram("ours", "quota_ends.py", shared_space, node, tmp_path, RUNSTATE_RUN="ends") as program:
        seen = program.finish()
    assert seen == {
        "waits": True,
        "unknown": "NotFoundError",
        "first": "fine",
        "differing": "ConflictError",
        "too many": "ValidationError",
        "second": "fine",
        "timeout": "TimeoutError",
        "stopped": "ScopeCancelledError",
    }
    until_waiting(shared_space, "ends", 0)


def test_mode_is_declared_and_checked(fresh):
    fresh.limit("x", int, max=5, per="minute", mode="token_bucket")()
    fresh.limit("x", int, max=5, per="minute")()
    with pytest.raises(ConflictError, match=r"with mode='TOKEN_BUCKET', not mode='SLIDING'.*update=True\)`\.$"):
        fresh.setup(limits={"x": {"max": 5, "per": "minute", "mode": "SLIDING"}})
    with pytest.raises(ConfigError, match="mode: must be one of FIXED, SLIDING, TOKEN_BUCKET"):
        fresh.limit("x", max=5, per="minute", mode="leaky")
    with pytest.raises(ConfigError, match="requires both max and per"):
        fresh.limit("x", mode="SLIDING")
