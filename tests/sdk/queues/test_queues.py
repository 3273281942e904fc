"""Tests for queues with sync and async handlers, within one process."""

import asyncio
import copy
import json
import pickle  # noqa: TID251  users hand jobs to other processes
import signal
import threading
import time
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import runstate
from chaos.harness.cluster import Space
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import (
    AuthError,
    ConfigError,
    ConflictError,
    Job,
    NotFoundError,
    ResultTooLargeError,
    Runstate,
    StoppedError,
    TaskFailedError,
    TimeoutError,
)
from runstate.testing import Server
from tests.clients.jobs import said
from tests.clients.released import OURS
from tests.clients.worker_group import WorkerGroup
from tests.sdk.support.settings import options
from tests.sdk.support.workers import serving

_names = count()


@pytest.fixture
def worker(shared_space: Space, request: pytest.FixtureRequest) -> Iterator[Runstate]:
    """A client in a new run."""
    with Runstate(**options(shared_space, run=request.node.name)) as made:
        yield made


@pytest.fixture
def producer(shared_space: Space, request: pytest.FixtureRequest) -> Iterator[Runstate]:
    """Another client in the same run."""
    with Runstate(**options(shared_space, run=request.node.name, worker="producer")) as made:
        yield made


@pytest.fixture
def name() -> str:
    """A unique queue name."""
    return f"queue/ü {next(_names)}"


def task(space: Space, job: Job[Any]) -> dict[str, Any]:
    """Read the task from the cluster."""
    return space.do(space.cluster.nodes[0], "GET", f"/tasks/{job.id}")


def test_a_queue_is_called_as_its_function(worker: Runstate, producer: Runstate, name: str) -> None:
    contexts: list[Any] = []

    @worker.queue(name, concurrency=2)
    def review(document: str) -> dict[str, Any]:
        """What is wrong with it."""
        contexts.append(runstate.context())
        return {"document": document}

    @worker.queue(f"{name} later")
    async def later(number: int) -> int:
        contexts.append(runstate.context())
        await asyncio.sleep(0.01)
        return 2 * number

    assert (review.__name__, review.__doc__, review.name) == ("review", "What is wrong with it.", name)
    with serving(worker):
        assert review("a") == {"document": "a"}
        assert asyncio.run(later(3)) == 6
        assert asyncio.run(review.acall("b")) == {"document": "b"}
        others = producer.queue(name), producer.queue(f"{name} later")
        assert (others[0]("a"), others[1](3)) == ({"document": "a"}, 6)

        async def main() -> list[Any]:
            return [await others[0]("c"), await (await others[1].asend(4)).aresult()]

        assert asyncio.run(main()) == [{"document": "c"}, 8]
    assert len(contexts) == 5, "the same input is the same job"
    first = contexts[0]
    assert (first.run.id, first.attempt, first.signal.is_set()) == (worker.run_id(), 1, False)
    assert first.key.startswith(f"{name}:")
    assert runstate.context() is None


def test_job_is_deduplicated_by_key_and_can_be_pickled(
    shared_space: Space, worker: Runstate, producer: Runstate, name: str
) -> None:
    queue = producer.queue(name, key=lambda document: document["id"])
    job = queue.send({"id": "a", "text": "x"})
    assert queue.send({"id": "a", "text": "y"}).id == job.id
    assert task(shared_space, job)["taskKey"] == f"{name}:a"
    with pytest.raises(TimeoutError):
        job.result(timeout=0.2)
    worker.queue(name, lambda document: document["text"])
    with serving(worker):
        assert pickle.loads(pickle.dumps(job)).result(f"{HANG_SECONDS}s") == "x"
    assert b"runstate:Job" in pickle.dumps(job)
    assert copy.copy(job).id == job.id


def test_coroutine_returned_by_a_sync_handler_is_awaited(worker: Runstate, name: str) -> None:
    async def double(number: int) -> int:
        context = runstate.context()
        assert context is not None
        return 2 * number

    queue: Any = worker.queue(name, lambda number: double(number))
    with serving(worker):
        assert queue(4) == 8


def test_failed_job_is_retried_up_to_the_attempt_limit(worker: Runstate, name: str) -> None:
    attempts: list[int] = []

    @worker.queue(name, attempts=3, backoff=0)
    async def fragile(good: int) -> int:
        context = runstate.context()
        assert context is not None
        attempts.append(context.attempt)
        if context.attempt < good:
            raise LookupError("nothing there")
        return context.attempt

    with serving(worker):
        assert asyncio.run(fragile(2)) == 2
        with pytest.raises(TaskFailedError, match=r"^LookupError: nothing there$") as caught:
            asyncio.run(fragile(9))
    assert caught.value.reason == "handler_error: LookupError: nothing there"
    assert attempts == [1, 2, 1, 2, 3]


def test_unstorable_result_is_not_retried(worker: Runstate, name: str) -> None:
    results = {"long": "x" * 65_535, "an object": object(), "fits": "x" * 65_534}
    calls: list[str] = []

    @worker.queue(name)
    def make(kind: str) -> Any:
        calls.append(kind)
        return results[kind]

    with serving(worker):
        with pytest.raises(TaskFailedError, match="exceeds 65536 bytes"):
            make("long")
        with pytest.raises(TaskFailedError, match="not JSON-serializable"):
            make("an object")
        assert make("fits") == results["fits"]
    assert calls == ["long", "an object", "fits"]
    with pytest.raises(ResultTooLargeError):
        make.send("x" * 65_536)


def test_stopped_child_run_fails_the_job_but_not_the_worker(worker: Runstate, name: str) -> None:
    @worker.queue(name, attempts=1)
    def stops(number: int) -> int:
        if number:
            return number
        inner = worker.child("inner")
        inner.stop()
        inner.once(lambda: 1, name="never")()
        return 0

    with serving(worker):
        with pytest.raises(TaskFailedError, match="StoppedError"):
            stops(0)
        assert stops(1) == 1


def test_job_acquires_its_requirements_and_is_charged(shared_space: Space, worker: Runstate, name: str) -> None:
    worker.setup(
        slots={name: {"max": 1}},
        limits={name: {"max": 5, "per": "day"}},
        budgets={name: {"limit": 2, "currency": "EUR"}},
    )
    inside: list[int] = []
    needs: dict[str, Any] = {"slots": name, "limit": {"name": name, "units": 2}}

    @worker.queue(name, concurrency=3, budget={"name": name, "reserve": "0.50", "cost": lambda cost: cost}, **needs)
    def work(cost: float) -> float:
        inside.append(1)
        assert len(inside) == 1
        time.sleep(0.05)
        inside.pop()
        return cost

    with serving(worker):
        assert work.gather([0.1, 0.7]) == [0.1, 0.7]
        third = work.send(0.2)
        with pytest.raises(TimeoutError):
            third.result(0.3)  # the daily quota is used up
    node = shared_space.cluster.nodes[0]

    def books() -> tuple[str, str]:
        (row,) = [row for row in shared_space.do(node, "GET", "/budgets")["budgets"] if row["name"] == name]
        return row["spentMinor"], row["reservedMinor"]

    eventually(lambda: books() == ("80", "0"), what=lambda: str(books()))


def test_rejects_invalid_and_conflicting_queue_settings(worker: Runstate, producer: Runstate, name: str) -> None:
    for wrong in (
        {"attempts": 0},
        {"concurrency": 1.5},
        {"slots": {"units": 1}},
        {"limit": {"name": "a", "per": "day"}},
        {"budget": {"name": "a"}},
        {"budget": {"name": "a", "reserve": 1, "cost": 1}},
        {"lease": "soon"},
    ):
        with pytest.raises(ConfigError, match=next(iter(wrong))):
            worker.queue(name, **wrong)  # type: ignore[call-overload]
    with pytest.raises(ConfigError, match="no queue has a handler"):
        worker.serve()
    with pytest.raises(ConfigError, match="no handler"):
        worker.serve(queues=[worker.queue(name)])
    worker.queue(name, len, attempts=2)
    with serving(worker):
        assert producer.queue(name)("abc") == 3
        with pytest.raises(ConflictError, match="attempts=2, not attempts=3") as caught:
            producer.queue(name, attempts=3)("abc")
        assert caught.value.details["differs"]
    with pytest.raises(ConfigError, match="not JSON-serializable"):
        producer.queue(name).send(object())
    with pytest.raises(NotFoundError):
        producer.queue(name, slots="no such pool").send(1)


def test_serve_raises_for_an_invalid_api_key(shared_space: Space, name: str) -> None:
    with Runstate(**options(shared_space, api_key="rsk_wrong")) as stranger:
        stranger.queue(name, len)
        with pytest.raises(AuthError):
            stranger.serve()


def test_finishing_the_run_stops_its_workers(worker: Runstate, producer: Runstate, name: str) -> None:
    begun, may_end = threading.Event(), threading.Event()

    @worker.queue(name)
    def wait(number: int) -> int:
        begun.set()
        may_end.wait(HANG_SECONDS)
        return number

    serving_thread = threading.Thread(target=worker.serve)
    serving_thread.start()
    running, pending = producer.queue(name).send(1), producer.queue(name).send(2)
    assert begun.wait(BEFORE_EXPIRY_SECONDS)
    producer.finish()
    with pytest.raises(StoppedError):
        pending.result(BEFORE_EXPIRY_SECONDS)
    may_end.set()
    assert running.result(BEFORE_EXPIRY_SECONDS) == 1, "a job running at shutdown must have its result recorded"
    serving_thread.join(BEFORE_EXPIRY_SECONDS)
    assert not serving_thread.is_alive()
    with pytest.raises(StoppedError):
        worker.serve()
    with pytest.raises(StoppedError):
        producer.queue(name).send(3)


def test_graceful_shutdown_uses_no_attempt(worker: Runstate, producer: Runstate, name: str) -> None:
    """Cancel at many points around a job's delivery."""
    steps = 25

    async def handler(number: int) -> int:
        await asyncio.sleep(0)
        context = runstate.context()
        assert context is not None
        return context.attempt

    queue = worker.queue(name, handler, attempts=1, lease="10m")

    async def main() -> None:
        for step in range(steps):
            serving = asyncio.ensure_future(worker.aserve())
            await asyncio.sleep(0.03)
            await producer.queue(name).asend(step)
            await asyncio.sleep(step * 0.0005)
            serving.cancel()
            await asyncio.wait([serving])
            assert serving.cancelled()
        serving = asyncio.ensure_future(worker.aserve())
        attempts = await asyncio.wait_for(asyncio.gather(*[queue(step) for step in range(steps)]), HANG_SECONDS)
        assert attempts == [1] * steps
        serving.cancel()
        await asyncio.wait([serving])

    asyncio.run(main())


@pytest.mark.slow
def test_forced_shutdown_returns_every_job(worker: Runstate, producer: Runstate, name: str) -> None:
    """Cancel twice, at many points around a job's delivery."""

    async def never(number: int) -> int:
        await asyncio.sleep(600)
        return number

    def silent(number: int) -> int:
        context = runstate.context()
        assert context is not None
        context.signal.wait(600)
        return number

    numbers = range(30)

    async def main() -> None:
        for number in numbers:
            queue = worker.queue(name, (silent, never)[number % 2], attempts=1, lease="10m")
            serving = asyncio.ensure_future(worker.aserve(queues=[queue]))
            await asyncio.sleep(0.03)
            await producer.queue(name).asend(number)
            await asyncio.sleep(number * 0.0005)
            serving.cancel()
            await asyncio.sleep(0)
            serving.cancel()
            await asyncio.wait([serving])
            assert serving.cancelled()
        serving = asyncio.ensure_future(producer.aserve(queues=[producer.queue(name, abs, attempts=1)]))
        # Well before any lease expires.
        await asyncio.wait_for(asyncio.gather(*map(producer.queue(name).acall, numbers)), HANG_SECONDS)
        serving.cancel()
        await asyncio.wait([serving])

    asyncio.run(main())


def test_first_cancellation_drains_and_second_returns_the_jobs(worker: Runstate, producer: Runstate, name: str) -> None:
    begun: list[int] = []
    plain_signals: list[Any] = []

    async def main() -> None:
        may_end = asyncio.Event()

        async def aware(number: int) -> int:
            begun.append(number)
            await may_end.wait()
            return number

        def plain(number: int) -> int:
            context = runstate.context()
            assert context is not None
            begun.append(number)
            plain_signals.append(context.signal)
            context.signal.wait(HANG_SECONDS)
            return -number

        worker.queue(name, aware)
        serving = asyncio.ensure_future(worker.aserve())
        job = await producer.queue(name).asend(1)
        while not begun:
            await asyncio.sleep(0.01)
        serving.cancel()
        await asyncio.sleep(0.1)
        assert not serving.done()
        may_end.set()
        assert await job.aresult(BEFORE_EXPIRY_SECONDS) == 1
        await asyncio.wait([serving], timeout=BEFORE_EXPIRY_SECONDS)
        assert serving.cancelled()

        may_end.clear()
        worker.queue(f"{name} plain", plain)
        serving = asyncio.ensure_future(worker.aserve())
        jobs = [await producer.queue(name).asend(2), await producer.queue(f"{name} plain").asend(3)]
        while len(begun) < 3:
            await asyncio.sleep(0.01)
        serving.cancel()
        await asyncio.sleep(0.1)
        serving.cancel()
        await asyncio.wait([serving], timeout=BEFORE_EXPIRY_SECONDS)
        assert serving.cancelled()
        assert plain_signals[0].is_set()

        heir = producer.queue(name, lambda number: number), producer.queue(f"{name} plain", lambda number: number)
        serving = asyncio.ensure_future(producer.aserve(queues=heir))
        assert [await job.aresult(BEFORE_EXPIRY_SECONDS) for job in jobs] == [2, 3], (
            "must happen immediately, not after a lease expires"
        )
        serving.cancel()
        await asyncio.wait([serving])

    asyncio.run(main())


def test_stuck_thread_of_a_cancelled_job_does_not_block_shutdown(
    memory_server: Server, shared_space: Space, worker: Runstate, name: str
) -> None:
    begun, may_end = threading.Event(), threading.Event()

    @worker.queue(name)
    def deaf(number: int) -> None:
        begun.set()
        may_end.wait(600)

    job = deaf.send(1)
    with serving(worker):
        assert begun.wait(HANG_SECONDS)
        shared_space.do(shared_space.cluster.nodes[0], "POST", f"/tasks/{job.id}/cancel", {"reason": "nobody wants it"})
        with pytest.raises(TaskFailedError, match="nobody wants it"):
            job.result(HANG_SECONDS)
        memory_server.advance(0)  # triggers a renewal
    assert not may_end.is_set()
    may_end.set()


@pytest.mark.slow
def test_first_ctrl_c_drains_and_second_returns_the_jobs(shared_space: Space, tmp_path: Path, name: str) -> None:
    (node,) = shared_space.cluster.nodes
    slow, interrupted = [str(tmp_path / "may end")], [str(tmp_path / "may end elsewhere")]
    settings = json.dumps({"concurrency": 2, "lease": "10m"})
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        for kind in ("plain", "async"):
            worker = crowd.start(OURS, "queue_serve.py", node, name, kind, settings)
            jobs = [{"number": f"{kind} slow", "until": slow}, {"number": f"{kind} interrupted", "until": interrupted}]
            producer = crowd.start(OURS, "queue_send.py", node, name, "send", json.dumps(jobs), "{}")
            crowd.until(lambda worker=worker: len(said([worker], "began")) == 2)
            worker.program.send(signal.SIGINT)
            Path(slow[0]).touch()
            crowd.until(lambda worker=worker: said([worker], "ended"))
            crowd.forget(worker)
            worker.program.send(signal.SIGINT)
            assert worker.program.wait(HANG_SECONDS) == -signal.SIGINT
            Path(interrupted[0]).touch()
            heir = crowd.start(OURS, "queue_serve.py", node, name, kind, "{}")
            # Well before the first worker's lease expires.
            results = [one["result"] for one in producer.finish(within_seconds=HANG_SECONDS)["outcomes"]]
            assert [(result["by"], result["attempt"]) for result in results] == [
                (worker.program.pid, 1),
                (heir.program.pid, 1),
            ]
            assert heir.program.terminate() == 0
            Path(slow[0]).unlink()
            Path(interrupted[0]).unlink()
