"""Tests for `sleep` and `together`, sync and async, across threads and processes, and with the released client."""

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Space
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import ConfigError, ConflictError, NotFoundError, Runstate, StoppedError, TimeoutError
from runstate.runs import timing
from runstate.testing import server
from tests.clients.program import ClientProgram
from tests.sdk.support.settings import empty_space, options


@pytest.fixture
def run(request: pytest.FixtureRequest) -> str:
    return str(request.node.name)


@pytest.fixture
def client(shared_space: Space, run: str) -> Iterator[Runstate]:
    """A client in a new run."""
    with Runstate(**options(shared_space, run=run)) as made:
        yield made


def at_once(*calls: Callable[[], Any]) -> list[Any]:
    """Run each function in its own thread, and return the results or exceptions in order."""
    outcomes: list[Any] = [None] * len(calls)

    def one(number: int) -> None:
        try:
            outcomes[number] = calls[number]()
        except Exception as error:
            outcomes[number] = error

    threads = [threading.Thread(target=one, args=[number]) for number in range(len(calls))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return outcomes


def arrived(client: Runstate, name: str) -> int:
    return client.scope(client.run_id()).barriers.create(target=2, name=name).status()["arrived"]


# ---------------------------------------------------------------------- sleep


def test_named_sleep_uses_one_timer(client: Runstate) -> None:
    """A sleep that started a timer of its own would outlast the time limit of the test."""
    timer = client.scope(client.run_id()).timers.create(after_seconds=1, name="nap")
    at_once(lambda: client.sleep("nap", "500s"), lambda: asyncio.run(client.asleep("nap", 500)))
    assert timer.fire_at is not None
    assert timer.wait(timeout_ms=0)["fired_at"] >= timer.fire_at
    client.sleep("nap", "1h")
    client.sleep("past", until=datetime.now(UTC) - timedelta(hours=1))
    client.sleep("written", until="2020-01-31T09:00:00Z")
    client.sleep("local", until=datetime.now())


@pytest.mark.slow
@pytest.mark.real_time("the released client sleeps by its own clock, which the test cannot advance")
def test_a_process_that_is_restarted_sleeps_only_for_the_rest(
    shared_space: Space, client: Runstate, run: str, tmp_path: Path
) -> None:
    """This also holds alongside a released client, and if the process requests a different duration."""
    (node,) = shared_space.cluster.nodes
    arguments = ("nap", "8s")
    with ClientProgram("ours", "sleep_once.py", shared_space, node, tmp_path, *arguments, RUNSTATE_RUN=run) as dies:
        dies.wait_for("sleeps")
        timers = client.scope(client.run_id()).timers

        def is_armed() -> bool:
            try:
                return timers.create(name="nap").fire_at is not None
            except NotFoundError:
                return False

        eventually(is_armed, what="the timer is armed")
        dies.program.kill()
    fires_at = timers.create(name="nap").fire_at
    assert fires_at is not None
    woke = []
    for version in ("0.3.0", "ours"):
        again = ClientProgram(
            version, "sleep_once.py", shared_space, node, tmp_path, "nap", "1h", name=version, RUNSTATE_RUN=run
        )
        woke.append(again)
    for program in woke:
        with program:
            assert 0 <= program.wait_for("woke", within_seconds=HANG_SECONDS) - fires_at.timestamp() < 8


def test_the_end_of_the_run_wakes_the_sleepers(shared_space: Space, client: Runstate, run: str) -> None:
    with Runstate(**options(shared_space, run=run)) as other:
        client.run_id()  # after the stop, the client would start a new run of this name
        ending = threading.Timer(0.2, other.stop)
        ending.start()
        with pytest.raises(StoppedError):
            client.sleep("long", "1h")
        ending.join()
        with pytest.raises(StoppedError):
            client.sleep("another", 0)


def test_a_cancelled_timer_is_not_the_end_of_the_run(client: Runstate, monkeypatch: pytest.MonkeyPatch) -> None:
    timer = client.scope(client.run_id()).timers.create(after_seconds=1000, name="nap")
    wait_fired = timing.wait_fired

    async def cancel_first(*arguments):
        await asyncio.to_thread(timer.cancel)
        return await wait_fired(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(timing, "wait_fired", cancel_first)
        with pytest.raises(ConflictError, match="cancelled"):
            client.sleep("nap", 1000)
    client.sleep("nap", 0)  # a new timer takes the name


def test_sleep_rejects_invalid_arguments(client: Runstate) -> None:
    for arguments in ({}, {"duration": 1, "until": datetime.now()}, {"until": "tomorrow"}, {"duration": "soon"}):
        with pytest.raises(ConfigError):
            client.sleep("x", **arguments)


# ---------------------------------------------------------------------- together


def test_together_counts_each_thread_and_task(client: Runstate) -> None:
    came: list[int] = []

    def thread() -> int:
        time.sleep(0.01 * len(came))
        came.append(1)
        client.together("all", 8)
        return len(came)

    async def tasks() -> list[int]:
        async def task() -> int:
            came.append(1)
            await client.atogether("all", 8, timeout=f"{HANG_SECONDS}s")
            return len(came)

        return await asyncio.gather(task(), task(), task())

    assert at_once(*[thread] * 5, lambda: asyncio.run(tasks())) == [8, 8, 8, 8, 8, [8, 8, 8]]
    client.together("all", 8)


def test_together_counts_a_returning_worker_once(shared_space: Space, client: Runstate, run: str) -> None:
    for _ in range(3):
        with pytest.raises(TimeoutError):
            client.together("two", 2, timeout="100ms")
    assert arrived(client, "two") == 1
    # A worker that restarts under the same name counts once.
    with Runstate(**options(shared_space, run=run, worker=client.holder)) as again, pytest.raises(TimeoutError):
        again.together("two", 2, timeout=0.1)
    assert arrived(client, "two") == 1
    with Runstate(**options(shared_space, run=run, worker="other")) as other:
        other.together("two", 2)
    client.together("two", 2)


def test_clients_of_one_worker_count_separately_and_do_not_affect_another_cluster() -> None:
    with server() as here, server() as elsewhere, ThreadPoolExecutor() as threads:
        elsewhere.advance(1)  # the two runs must not be created in the same millisecond
        first, second, other = (each.client(run="meeting", worker="a") for each in (here, here, elsewhere))

        def arrive_elsewhere() -> None:
            with pytest.raises(TimeoutError, match="1 of 2"):
                other.together("start", 2, timeout=0)

        assert (arrived(first, "start"), arrived(other, "start")) == (0, 0)
        waiting = threads.submit(first.together, "start", 2, timeout=BEFORE_EXPIRY_SECONDS)
        eventually(lambda: arrived(first, "start") == 1, what="the first client waits")
        arrive_elsewhere()
        second.together("start", 2, timeout=0)
        waiting.result()
        arrive_elsewhere()


def test_cancelled_arrivals_count_once(client: Runstate) -> None:
    """Cancel at many points. Later arrivals must still be counted correctly."""

    async def main() -> None:
        for step in range(30):
            coming = asyncio.ensure_future(client.atogether("two", 2))
            await asyncio.sleep(step * 0.001)
            coming.cancel()
            await asyncio.wait([coming])
        coming = asyncio.ensure_future(client.atogether("two", 2))  # on a busy machine, none has arrived so far
        await asyncio.to_thread(eventually, partial(arrived, client, "two"), what="an arrival")
        coming.cancel()
        await asyncio.wait([coming])

    asyncio.run(main())
    assert arrived(client, "two") == 1
    assert at_once(*[lambda: client.together("two", 2, timeout=f"{HANG_SECONDS}s")] * 2) == [None, None]


def test_together_rejects_a_zero_count_and_ends_with_its_run(shared_space: Space, client: Runstate, run: str) -> None:
    with pytest.raises(ConfigError, match="count"):
        client.together("x", 0)
    with Runstate(**options(shared_space, run=run)) as other:
        client.run_id()  # after the stop, the client would start a new run of this name
        ending = threading.Timer(0.2, other.stop)
        ending.start()
        with pytest.raises(StoppedError):
            client.together("never", 2)
        ending.join()


@pytest.mark.slow
def test_workers_with_the_released_client_meet_ours(
    shared_space: Space, client: Runstate, run: str, tmp_path: Path
) -> None:
    """They meet repeatedly until the run is stopped."""
    (node,) = shared_space.cluster.nodes
    programs = [
        ClientProgram(
            version,
            "together_rounds.py",
            shared_space,
            node,
            tmp_path,
            "größe/1 %",
            3,
            name=str(number),
            RUNSTATE_RUN=run,
        )
        for number, version in enumerate(("0.3.0", "ours", "0.3.0"))
    ]
    try:
        eventually(
            lambda: all(sum("goes" in line for line in program.seen()) >= 5 for program in programs),
            what=lambda: "\n".join(program.program.log_tail() for program in programs),
        )
        client.stop()
        assert [program.finish().get("stopped") for program in programs] == [True] * 3
    finally:
        for program in programs:
            program.program.close()
    lines = [line for program in programs for line in program.seen()]
    for number in range(5):
        came = [line["at"] for line in lines if line.get("comes") == number]
        went = [line["at"] for line in lines if line.get("goes") == number]
        assert (len(came), len(went)) == (3, 3)
        assert max(came) <= min(went)


@pytest.mark.slow
def test_together_program_matches_the_released_client(tmp_path: Path) -> None:
    seen = []
    for version in ("0.3.0", "ours"):
        with (
            empty_space() as (space, node),
            ClientProgram(version, "together_ends.py", space, node, tmp_path, name=version) as program,
        ):
            seen.append(program.finish())
    assert seen[0] == seen[1]


def test_a_run_ends_at_a_given_time(client: Runstate, run: str) -> None:
    end = (datetime.now(UTC) + timedelta(days=20)).replace(microsecond=0)
    for name, deadline in (("datetime", end), ("timestamp", end.isoformat())):
        run_id = client.run(f"{run}-{name}", deadline=deadline).run_id()
        assert datetime.fromisoformat(client.scope(run_id).status()["deadline"]) == end
