"""Tests for `gather` and `agather`: result order, request counts and cancellation of the remaining jobs."""

import asyncio
import io
import sys
import threading
from collections.abc import Callable, Iterator
from itertools import count
from typing import Any

import pytest

from chaos.harness.cluster import Space
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import ConfigError, ResultTooLargeError, Runstate, StoppedError, TaskFailedError, TimeoutError
from runstate._core.transport.retrying import Transport
from runstate._core.waits import long_poll
from runstate.queues.gather import gather_group
from runstate.testing import Server
from tests.sdk.support.proxy import Proxy
from tests.sdk.support.settings import options
from tests.sdk.support.workers import serving

_names = count()


@pytest.fixture
def name() -> str:
    """A unique queue name."""
    return f"gather/ü {next(_names)}"


@pytest.fixture
def worker(memory_server: Server, shared_space: Space, request: pytest.FixtureRequest, name: str) -> Iterator[Runstate]:
    """A client that serves a queue in a new run.

    A job is {"number": …}. It fails if `bad` is set, and waits for the end of its run if `slow` is set.
    """
    with Runstate(**options(shared_space, run=request.node.name)) as made:

        @made.queue(name, concurrency=20, attempts=1, lease="10m")
        async def work(job: dict[str, Any]) -> int:
            if job.get("bad"):
                raise ValueError("a bad one")
            if job.get("slow"):
                await asyncio.sleep(600)
            number: int = job["number"]
            await asyncio.sleep(0.005 * (5 - number % 5))  # jobs finish out of order
            return number

        with serving(made) as stop:
            yield made
            made.stop()  # this also ends the slow jobs
            memory_server.advance(0)  # triggers the renewals at which their worker detects that
            stop.set()


def jobs(*numbers: int, **more: Any) -> list[dict[str, Any]]:
    return [{"number": number, **more} for number in numbers]


def unfinished(space: Space, name: str) -> list[str]:
    """Return the states of the queue's abandoned tasks."""
    node = space.cluster.nodes[0]
    (mailbox,) = [row["id"] for row in space.do(node, "GET", "/mailboxes")["mailboxes"] if row["name"] == name]
    rows = space.do(node, "GET", f"/tasks?mailboxId={mailbox}&limit=1000")["tasks"]
    return [row["state"] for row in rows if row["state"] in ("PENDING", "RUNNING")]


class Frame:
    """Like a data frame, it iterates over the names of its columns."""

    columns = ("id", "text")
    shape = (500, 2)

    def __iter__(self) -> Iterator[str]:
        return iter(self.columns)


@pytest.mark.parametrize(
    ("inputs", "parts"), [("summary", "characters"), (b"a", "characters"), ({"id": 1}, "keys"), (Frame(), "columns")]
)
def test_gather_refuses_one_value_that_is_no_list(client: Runstate, name: str, inputs: Any, parts: str) -> None:
    with pytest.raises(ConfigError, match=f"would send a job for each of its {parts}"):
        client.queue(name).gather(inputs)


@pytest.mark.parametrize(
    ("bad", "kind"),
    [({"text": float("nan")}, ConfigError), ({"text": "x" * 70_000}, ResultTooLargeError), ({}, KeyError)],
    ids=["no JSON", "too large", "no label"],
)
def test_gather_names_an_input_that_cannot_be_sent(
    client: Runstate, name: str, bad: Any, kind: type[Exception]
) -> None:
    queue = client.queue(name, label=lambda row: str(row["text"]))
    with pytest.raises(kind, match="the input at index 2"):
        queue.gather([{"text": "fine"}, {"text": "fine"}, bad])


def test_gather_returns_the_needed_results_in_input_order(shared_space: Space, worker: Runstate, name: str) -> None:
    queue = worker.queue(name)
    numbers, told = list(range(20)), list[tuple[int, int]]()
    assert queue.gather([]) == []
    assert queue.gather(jobs(*numbers)) == numbers
    assert queue.gather(jobs(3, 1, 3)) == [3, 1, 3], "an input that comes twice is one job"
    assert queue.gather(jobs(3, 1, 3), need=3) == [3, 1, 3]
    assert queue.gather([*jobs(1), *jobs(2, bad=True), *jobs(3)], need="all") == [1, 3]
    some = queue.gather([*jobs(*numbers), *jobs(*range(20, 40), slow=True)], need=7)
    assert len(some) == 7
    assert some == sorted(some)
    even = queue.gather(
        jobs(*numbers),
        accept=lambda result, job: result == job["number"] and result % 2 == 0,
        progress=lambda done, total: told.append((done, total)),
    )
    assert even == numbers[::2]
    assert told == [(done, 20) for done in range(1, 21)]

    two_at_once = asyncio.Event()
    judging = count(1)

    async def judged(result: int, job: dict[str, Any]) -> bool:
        if next(judging) == 2:
            two_at_once.set()
        await asyncio.wait_for(
            two_at_once.wait(), BEFORE_EXPIRY_SECONDS
        )  # times out unless results are checked concurrently
        return result > 10

    async def main() -> list[Any]:
        return await queue.agather(jobs(*numbers), need=9, accept=judged)

    assert asyncio.run(main()) == list(range(11, 20))
    eventually(
        lambda: not unfinished(shared_space, name), within_seconds=BEFORE_EXPIRY_SECONDS, what="nothing is left over"
    )


def test_gather_raises_and_cancels_the_rest_when_it_cannot_finish(
    shared_space: Space, worker: Runstate, name: str
) -> None:
    queue = worker.queue(name)
    slow = jobs(100, slow=True)
    with pytest.raises(TaskFailedError, match="a bad one") as caught:
        queue.gather([*jobs(1), *jobs(2, bad=True), *slow], need=3)
    assert caught.value.reason == "handler_error: ValueError: a bad one"
    with pytest.raises(TaskFailedError, match="not accepted"):
        queue.gather([*jobs(1, 2, 3), *slow], need=3, accept=lambda result, job: result > 2)
    with pytest.raises(TimeoutError):
        queue.gather([*jobs(1), *slow], timeout=0.5)
    with pytest.raises(ZeroDivisionError):
        queue.gather([*jobs(1), *slow], accept=lambda result, job: result / 0)
    for wrong in (0, 3, True, "some"):
        with pytest.raises(ConfigError, match="need"):
            queue.gather(jobs(1, 2), need=wrong)  # type: ignore[arg-type]
    eventually(lambda: not unfinished(shared_space, name), what="nothing is left over")


@pytest.mark.slow
def test_a_cancelled_gather_leaves_nothing(shared_space: Space, worker: Runstate, name: str) -> None:
    queue = worker.queue(name)

    async def main() -> None:
        for step in range(25):
            gathering = asyncio.ensure_future(queue.agather(jobs(*range(5), slow=True), need=1))
            await asyncio.sleep(step * 0.003)
            gathering.cancel()
            await asyncio.wait([gathering])
            assert gathering.cancelled()

    asyncio.run(main())
    node, run_id = shared_space.cluster.nodes[0], worker.run_id()

    def open_gates() -> list[Any]:
        found: list[Any] = shared_space.do(node, "GET", f"/scopes?parentId={run_id}&state=ACTIVE")["scopes"]
        return found

    eventually(lambda: not open_gates(), what=lambda: f"no gate is open: {open_gates()}")
    eventually(lambda: not unfinished(shared_space, name), what="nothing is left over")


def test_stopping_the_run_ends_a_gather(worker: Runstate, name: str) -> None:
    for want in ({}, {"need": 1}):
        child = worker.child()
        child.run_id()
        stopping = threading.Timer(0.3, child.stop)
        stopping.start()
        with pytest.raises(StoppedError):
            child.queue(name).gather(jobs(1, 2, slow=True), timeout=BEFORE_EXPIRY_SECONDS, **want)
        stopping.join()


def test_gather_and_result_survive_a_partition(
    shared_space: Space, worker: Runstate, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The outage lasts longer than the client's request timeout. The jobs and their waiters both continue."""
    monkeypatch.setattr(gather_group, "LONG_POLL_SECONDS", 0.2)
    monkeypatch.setattr(long_poll, "LONG_POLL_SECONDS", 0.2)
    request = Transport.request
    polled = set[str]()

    def hurry_polls(transport: Transport, method: str, path: str, *arguments: Any, **more: Any) -> Any:
        """Only the waits get a short timeout, because a slow submission would fail the test."""
        if method == "GET" and more.get("long_poll_seconds"):
            polled.add(path)
            more["within_seconds"] = 0.5
        return request(transport, method, path, *arguments, **more)

    monkeypatch.setattr(Transport, "request", hurry_polls)
    go_on, begun, results = threading.Event(), list[int](), dict[str, Any]()
    queue = f"gather/ü {next(_names)}"

    @worker.queue(queue, concurrency=4)
    def work(number: int) -> int:
        begun.append(number)
        go_on.wait(HANG_SECONDS)
        return number

    run = worker._space.session.config.run
    with (
        serving(worker, queues=[work]),
        Proxy(shared_space.cluster.nodes[0].url) as proxy,
        Runstate(**options(shared_space, [proxy.url], run=run)) as producer,
    ):
        jobs = producer.queue(queue)
        one = jobs.send(0)
        waits: dict[str, Callable[[], Any]] = {
            "all": lambda: jobs.gather([1, 2]),
            "one": lambda: jobs.gather([3], need=1),
            "job": one.result,
        }
        threads = [
            threading.Thread(target=lambda what=what, wait=wait: results.update({what: wait()}))
            for what, wait in waits.items()
        ]
        for thread in threads:
            thread.start()
        eventually(lambda: len(begun) == 4, what="all jobs have begun")
        eventually(lambda: len(polled) == 3, what="all callers wait")
        proxy.freeze()
        caplog.clear()
        eventually(lambda: caplog.text.count("no node served") >= 3, what="nobody got an answer")
        proxy.resume()
        go_on.set()
        for thread in threads:
            thread.join(HANG_SECONDS)
    assert results == {"all": [1, 2], "one": [3], "job": 0}


@pytest.mark.slow
def test_many_inputs_in_few_requests(shared_space: Space, worker: Runstate, name: str) -> None:
    numbers = list(range(300))
    with (
        Proxy(shared_space.cluster.nodes[0].url) as proxy,
        Runstate(**options(shared_space, [proxy.url], run=worker._space.session.config.run)) as producer,
    ):
        queue = producer.queue(name)
        producer.run_id()

        def requests(**options: Any) -> int:
            proxy.requests.clear()
            assert queue.gather(jobs(*numbers), **options) == numbers
            return sum(request[:4] in (b"GET ", b"POST", b"PUT ") for request in proxy.requests)

        assert requests() <= 12  # the queue, a group, two batches, a wait or two, and three pages of results
        assert requests(need=300) < 500  # each of the 300 results is checked on arrival


def test_gather_works_without_the_read_permission(
    monkeypatch: pytest.MonkeyPatch, shared_space: Space, worker: Runstate, name: str
) -> None:
    monkeypatch.setattr(gather_group, "POLL_INTERVAL_SECONDS", 0.05)
    assert worker.queue(name).gather(jobs(0)) == [0]  # the queue must exist, because the new key cannot create it
    made = shared_space.do(shared_space.cluster.nodes[0], "POST", "/keys", {"permissions": ["work"]})
    run = worker._space.session.config.run
    with Runstate(**options(shared_space, api_key=made["key"], run=run)) as producer:
        assert producer.queue(name).gather(jobs(1, 2, 3), need=3) == [1, 2, 3]


def test_gather_works_inside_a_running_loop(worker: Runstate, name: str) -> None:
    """As in a notebook."""

    async def main() -> list[Any]:
        return worker.queue(name).gather(jobs(1, 2))

    assert asyncio.run(main()) == [1, 2]


def test_async_progress_is_awaited_in_order_before_gather_returns(worker: Runstate, name: str) -> None:
    reported = []

    async def report(done: int, total: int) -> None:
        await asyncio.sleep(0.01 * (total - done))
        reported.append(done)

    asyncio.run(worker.queue(name).agather(jobs(1, 2, 3), accept=lambda *_: asyncio.sleep(0, True), progress=report))
    assert reported == [1, 2, 3]


def test_progress_on_a_terminal(worker: Runstate, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = io.StringIO()
    monkeypatch.setattr(sys, "stderr", terminal)
    worker.queue(name).gather(jobs(1, 2), progress=True)
    assert not terminal.getvalue(), "no progress output without a terminal"
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    worker.queue(name).gather(jobs(1, 2), progress=True)
    assert terminal.getvalue().endswith("] 2/2\n")


@pytest.mark.parametrize(("numbers", "expected"), [([0, 1, 1], [1, 1]), ([0, 1, 2, 3, 3], [1, 2])])
def test_failed_job_does_not_end_a_gather_with_duplicate_inputs(
    fresh: Runstate, numbers: list[int], expected: list[int], caplog: pytest.LogCaptureFixture
) -> None:
    @fresh.queue("q", attempts=1, concurrency=1)
    async def work(number: int) -> int:
        if number == 0:
            raise ValueError("a bad one")
        return number

    with serving(fresh):
        assert (
            work.gather(numbers, need=2, accept=lambda result, _: result in expected, timeout=BEFORE_EXPIRY_SECONDS)
            == expected
        )
    assert "failed to cancel" not in caplog.text
