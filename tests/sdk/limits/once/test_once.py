"""Tests for `once` in sync and async code, within one process and across processes."""

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from chaos.harness.cluster import Space
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, eventually
from runstate import ConfigError, OnceFailedError, ResultTooLargeError, Runstate, RunstateError, StoppedError
from tests.sdk.support.proxy import Proxy
from tests.sdk.support.settings import options


@pytest.fixture
def client(shared_space: Space, request: pytest.FixtureRequest) -> Iterator[Runstate]:
    """A client in a new run."""
    with Runstate(**options(shared_space, run=request.node.name)) as made:
        yield made


@pytest.fixture
def other(shared_space: Space, request: pytest.FixtureRequest) -> Iterator[Runstate]:
    """Another worker in the same run."""
    with Runstate(**options(shared_space, run=request.node.name, worker="other")) as made:
        yield made


def test_concurrent_callers_share_one_execution(client: Runstate, other: Runstate) -> None:
    ran: list[str] = []

    def research(company: str, depth: int = 1) -> dict[str, Any]:
        """What is found."""
        context = client.context()
        assert context is not None
        assert (context.run.id, context.attempt, context.signal.is_set()) == (client.run_id(), 1, False)
        assert context.key is not None
        assert context.key.startswith("research:")
        ran.append(company)
        time.sleep(0.3)
        return {"company": company, "depth": depth}

    ours, theirs = client.once(research), other.once(research)
    assert (ours.__name__, ours.__doc__) == ("research", "What is found.")
    found: list[Any] = []
    calls = [lambda: ours("acme"), lambda: theirs("acme"), lambda: ours(company="acme"), lambda: theirs("acme")]
    threads = [threading.Thread(target=lambda call=call: found.append(call())) for call in calls]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert found == [{"company": "acme", "depth": 1}] * 4
    assert ours("acme", depth=2)["depth"] == 2
    assert ran == ["acme", "acme"]
    assert client.context() is None


def test_executing_caller_gets_the_stored_form_of_the_result(client: Runstate, other: Runstate) -> None:
    results = [worker.once(lambda: {"1": ("a", "b")}, name="pages")() for worker in (client, other, client)]
    assert results == [{"1": ["a", "b"]}] * 3


def test_work_runs_once_after_an_outage_longer_than_its_lease(
    advance_client: Callable[[float], None], shared_space: Space, client: Runstate
) -> None:
    client.run_id()
    ran: list[int] = []
    with (
        Proxy(shared_space.cluster.nodes[0].url) as proxy,
        Runstate(**options(shared_space, [proxy.url], run=client._space.session.config.run)) as cut_off,
    ):
        cut_off.run_id()
        proxy.keep_back(lambda request: b"/once" in request)

        def end_outage() -> None:
            eventually(lambda: proxy.late, what="the request is delayed")
            advance_client(60)
            proxy.resume()

        back = threading.Thread(target=end_outage)
        back.start()
        assert cut_off.once(lambda: ran.append(1), name="work")() is None
        back.join()
    assert client.once(lambda: ran.append(2), name="work")() is None
    assert ran == [1]


def test_async_function_runs_once_per_argument(client: Runstate) -> None:
    ran: list[int] = []

    @client.once(name="double", lease="10m")
    async def twice(number: int) -> int:
        ran.append(number)
        await asyncio.sleep(0.1)
        return 2 * number

    async def main() -> list[int]:
        return await asyncio.gather(*[twice(number % 3) for number in range(9)])

    assert asyncio.run(main()) == [0, 2, 4] * 3
    assert sorted(ran) == [0, 1, 2]


def test_failures_are_retried_up_to_the_attempt_limit(client: Runstate, other: Runstate) -> None:
    attempts: list[int] = []

    def fragile(worker: Runstate) -> Any:
        def work() -> None:
            context = worker.context()
            assert context is not None
            attempts.append(context.attempt)
            raise LookupError("nothing there")

        return worker.once(work, attempts=3)

    for worker in (client, other):
        with pytest.raises(LookupError):
            fragile(worker)()
    with pytest.raises(OnceFailedError, match="LookupError: nothing there") as caught:
        fragile(client)()
    assert isinstance(caught.value.__cause__, LookupError)
    with pytest.raises(OnceFailedError) as caught:
        fragile(other)()
    assert (caught.value.attempts, attempts) == (3, [1, 2, 3])


def test_cancelled_work_is_taken_over_at_once_and_has_not_failed(client: Runstate, other: Runstate) -> None:
    begun = threading.Event()

    async def slow() -> int:
        begun.set()
        await asyncio.sleep(600)
        return 1

    async def cancelled() -> None:
        task = asyncio.ensure_future(client.once(slow, name="slow", lease="10m")())
        await asyncio.to_thread(begun.wait)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(cancelled())

    async def quick() -> int:
        context = other.context()
        assert context is not None
        return context.attempt

    assert asyncio.run(asyncio.wait_for(other.once(quick, name="slow")(), BEFORE_EXPIRY_SECONDS)) == 1


def test_cancelled_acquire_does_not_block_other_callers(client: Runstate) -> None:
    """Cancel at many points around the moment when the key is acquired."""

    async def main() -> None:
        for step in range(20):
            never = asyncio.ensure_future(sleepy(step))
            await asyncio.sleep(step * 0.0004)
            never.cancel()
            await asyncio.wait([never])
        done = await asyncio.gather(*[quick(step) for step in range(20)])
        assert done == list(range(20))

    async def sleepy(step: int) -> None:
        @client.once(name=f"w{step}")
        async def work() -> int:
            await asyncio.sleep(600)
            return -1

        await work()

    async def quick(step: int) -> int:
        @client.once(name=f"w{step}")
        async def work() -> int:
            return step

        return await asyncio.wait_for(work(), BEFORE_EXPIRY_SECONDS)

    asyncio.run(main())


def test_rejects_unstorable_results_and_invalid_options(client: Runstate) -> None:
    with pytest.raises(ConfigError, match="not JSON-serializable"):
        client.once(lambda: object(), name="an object")()
    with pytest.raises(ResultTooLargeError, match="exceeds 65536 bytes"):
        client.once(lambda: "x" * 65_536, name="long")()
    with pytest.raises(ConfigError, match="has no name"):
        client.once(lambda: 1)
    with pytest.raises(ConfigError, match="attempts"):
        client.once(len, attempts=0)


def test_nothing_starts_in_a_run_that_was_stopped(client: Runstate, other: Runstate) -> None:
    inner = client.child("part")
    assert inner.once(lambda: 1, name="a")() == 1
    other.stop()
    with pytest.raises(StoppedError):
        inner.once(lambda: 1, name="b")()
    with pytest.raises(StoppedError):
        client.once(lambda: 1, name="b")()
    with pytest.raises(StoppedError):
        other.once(lambda: 1, name="b")()
    fresh = Runstate(**options_of(client))
    assert fresh.once(lambda: 2, name="b")() == 2
    fresh.close()


def test_stopped_error_from_another_run_does_not_stop_this_one(client: Runstate, other: Runstate) -> None:
    elsewhere = other.child()
    elsewhere.stop()
    with pytest.raises(StoppedError):
        client.once(lambda: elsewhere.once(lambda: 1, name="inner")(), name="outer")()
    assert client.once(lambda: 2, name="next")() == 2
    assert not client._run.signal.is_set()


def options_of(client: Runstate) -> dict[str, Any]:
    given = client._space.session.options
    return {name: getattr(given, name) for name in ("api_key", "space_id", "endpoints", "run")}


def test_cluster_errors_keep_their_code(shared_space: Space) -> None:
    with Runstate(**options(shared_space, api_key="rsk_wrong")) as stranger, pytest.raises(RunstateError) as caught:
        stranger.once(lambda: 1, name="a")()
    assert caught.value.code == "UNAUTHENTICATED"
