"""`Queue.map`: what a batch pays for, when it stops, and how it continues."""

import array
import asyncio
import io
import itertools
import threading
from collections import Counter
from decimal import Decimal

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate import BudgetExceededError, ConfigError, NonRetryableError, Runstate, StoppedError, TaskFailedError
from runstate.errors import CursorExpiredError, UnavailableError
from runstate.queues.map import batch, window
from tests.sdk.support.settings import options
from tests.sdk.support.workers import serving


@pytest.fixture(autouse=True)
def _short_timers(monkeypatch):
    monkeypatch.setattr(batch, "CHECK_SECONDS", 0.05)
    monkeypatch.setattr(batch, "FILL_SECONDS", HANG_SECONDS)
    monkeypatch.setattr(window, "PACE_SECONDS", 0.005)


@pytest.fixture
def calls():
    return Counter()


@pytest.fixture
def double(client, name, calls):
    """An agent that fails for a negative number."""

    async def handler(number: int) -> int:
        calls[number] += 1
        if number < 0:
            raise NonRetryableError(f"{number} is negative")
        return 2 * number

    return client.agent(name, handler)


def results(rows):
    return [row.result for row in sorted(rows, key=lambda row: row.index)]


def test_name_and_input_identify_a_row(client, double, calls):
    with serving(client):
        assert results(double.map([1, 2, 1], name="v1")) == [2, 4, 2]
        again = list(double.map([3, 2, 1], name="v1", ordered=True))
        assert [(row.index, row.input, row.result, row.reused) for row in again] == [
            (0, 3, 6, False),
            (1, 2, 4, True),
            (2, 1, 2, True),
        ]
        assert again[0].job.result() == 6
        assert results(double.map([1], name="v2")) == [2]
    assert calls == {1: 2, 2: 1, 3: 1}


def test_customers_and_jobs_share_no_row(client, name, double, calls):
    nightly = client.queue(f"{name}-nightly", lambda night: results(double.map([2], name="v1")))
    with serving(client):
        for customer in ("acme", "globex", "acme"):
            with runstate.use(client.child(key=customer)):
                rows = double.map([1], name="v1")
            assert results(rows) == [2]
        assert [nightly("monday"), nightly("tuesday")] == [[4], [4]]
    assert calls == {1: 2, 2: 2}


def test_next_start_after_finish_pays_for_no_row(shared_space, name):
    calls = []

    def script(inputs):
        with Runstate(**options(shared_space, run=name)) as client:
            echo = client.queue(name, lambda number: calls.append(number) or number)
            with serving(client):
                rows = results(echo.map(inputs, name="v1"))
            client.finish()
        return rows

    assert script([1, 2]) == script([1, 2]) == [1, 2]
    with pytest.raises(StoppedError, match=r"batch 'v1' cannot continue.*finish\(\)"):
        script([1, 2, 3])
    assert calls == [1, 2]


def test_producer_without_the_handler_resumes_despite_the_ttl(client, shared_space, name):
    calls = []
    client.agent(name, lambda number: calls.append(number), ttl=0)
    with serving(client), Runstate(**options(shared_space, run=name)) as producer:
        client.queue(name, ttl=0)(0)  # the worker has now stored its options
        assert [row.reused for _ in range(2) for row in producer.agent(name).map([1], name="v1")] == [False, True]
    assert calls == [0, 1]


def test_bad_rows_fail_alone_and_run_again_only_on_request(client, name, calls):
    def handler(input):
        calls[input] += 1
        if input == "flaky" and calls[input] == 1:
            raise NonRetryableError("the reply has no rating")
        return input

    echo = client.queue(name, handler)
    too_deep = []
    for _ in range(100):
        too_deep = [too_deep]
    inputs = ["fine", float("nan"), "x" * 70_000, too_deep, "flaky"]
    with serving(client):
        first = echo.map(inputs, name="v1", ordered=True)
        rows = list(first)
        kinds = ["NoneType", "ConfigError", "ResultTooLargeError", "ValidationError", "TaskFailedError"]
        assert [type(row.error).__name__ for row in rows] == kinds
        assert "no rating" in rows[4].error.traceback
        assert (first.progress.done, first.progress.failed, first.progress.total) == (5, 4, 5)
        assert [bool(row.error) for row in echo.map(["flaky"], name="v1")] == [True]
        assert results(echo.map(["fine", "flaky"], name="v1", retry_failed=True)) == ["fine", "flaky"]
    assert calls == {"fine": 1, "flaky": 2}


def test_failures_in_a_row_stop_endless_inputs(client, double, calls):
    rows = double.map(itertools.count(-1, -1), name="v1", window=4, max_failures=5)
    with serving(client), pytest.raises(TaskFailedError, match=r"jobs in a row have failed.* is negative"):
        list(rows)
    assert 5 <= len(calls) <= 8


def test_bug_stops_the_batch_at_the_first_attempts_and_its_fix_ends_the_backoff(client, name, calls):
    def handler(number):
        calls[number] += 1
        return number / (calls[number] - 1)

    divide = client.agent(name, handler, backoff="10m")
    with serving(client):
        with pytest.raises(TaskFailedError, match=r"4 jobs in a row have failed.*ZeroDivisionError"):
            list(divide.map(itertools.count(), name="v1", window=4, max_failures=4))
        assert calls == Counter(range(4))
        assert results(divide.map(range(4), name="v1", max_failures=4)) == [0, 1, 2, 3]


def test_dry_run_waits_for_two_attempts_of_a_poison_row_and_keeps_its_estimate(client, name):
    invert = client.agent(name, lambda number: 1 / number, backoff=runstate.Backoff(0.01, factor=60_000))
    with serving(client):
        first = invert.map([0, 1], name="v1", total=100, ordered=True)
        poison, fine = first
    assert (fine.result, poison.error.attempts, poison.job.status().attempt) == (1, 2, 2)
    assert "ZeroDivisionError" in str(poison.error)
    again = invert.map([1], name="v1", total=99)
    assert results(again) == [1]
    assert again.progress.seconds_left == first.progress.seconds_left > 0


def test_queue_that_no_worker_has_served_is_reported(client, memory_server, name, traffic):
    async def pass_time(operations):
        if operations[0].path.endswith("submit-many"):
            await asyncio.to_thread(memory_server.advance, 60)

    traffic.after = pass_time
    with pytest.raises(ConfigError, match="no worker has ever served"):
        list(client.queue(name).map([1], name="v1"))


def test_leaving_the_loop_withdraws_the_rows_that_have_not_started(client, name, calls):
    released = threading.Event()
    failures = []

    def handler(number):
        calls[number] += 1
        assert number == 0 or released.wait(HANG_SECONDS)
        return number

    echo = client.queue(name, handler)
    echo.on_failure(failures.append)
    with serving(client):
        for _ in echo.map(range(10), name="v1", window=5):
            eventually(lambda: 1 in calls, what="the second row starts")
            break
        released.set()
        assert echo(-1) == -1  # it is behind all rows
        assert set(calls) == {0, 1, -1}
        assert results(echo.map(range(10), name="v1")) == list(range(10))
    assert (set(calls.values()), failures) == ({1}, [])


def test_caller_that_is_cancelled_while_it_sends_withdraws_its_rows(client, double, traffic):
    async def main():
        loop = asyncio.get_running_loop()

        async def interrupt(operations):
            if operations[0].path.endswith("submit-many"):
                loop.call_soon_threadsafe(looping.cancel)
                await asyncio.sleep(0.05)

        traffic.after = interrupt
        looping = asyncio.ensure_future(anext(aiter(double.map(range(3), name="v1"))))
        await asyncio.wait([looping])

    asyncio.run(main())
    assert len(traffic.to("/cancel")) == 3


def test_slow_row_in_input_order_bounds_the_reading(client, name, traffic):
    released = threading.Event()
    read = []
    echo = client.queue(name, lambda number: number or (released.wait(HANG_SECONDS) and 0), concurrency=2)

    async def inputs():
        for number in range(20):
            read.append(number)
            yield number

    async def main():
        rows = echo.map(inputs(), name="v1", window=5, ordered=True)
        looping = asyncio.create_task(collect(rows))
        await asyncio.to_thread(eventually, lambda: rows.progress.done == 4, what="the other rows end")
        assert read == [0, 1, 2, 3, 4]
        released.set()
        return await looping

    async def collect(rows):
        return [row.result async for row in rows]

    with serving(client):
        assert asyncio.run(main()) == list(range(20))


@pytest.mark.parametrize("how", ["call", "split", "queue", "handler", "hold"])
def test_spent_cap_stops_the_batch_and_a_top_up_continues_it(client, name, calls, how):
    settings = {"per": "run"} if how == "split" else {}
    client.setup(budgets={name: {"limit": "0.30", **settings}})

    def pay(number):
        calls[number] += 1
        return number

    if how == "queue":
        paid = client.queue(name, pay, budget={"name": name, "reserve": "0.10"})
    elif how in ("handler", "hold"):
        charged = client.budget(name, pay, reserve="0.10", timeout=1 if how == "hold" else None)
        paid = client.queue(name, charged, backoff="10m")
    else:
        charged = client.budget(name, pay, reserve="0.10")
        paid = client.queue(name, lambda number: charged(number), backoff="10m")
    with serving(client):
        capped = paid.map(range(8), name="v1", window=3)
        rows = []
        with pytest.raises(BudgetExceededError, match="batch 'v1' has stopped after 3 rows") as refusal:
            rows.extend(capped)
        assert (refusal.value.budget, results(rows)) == (name, [0, 1, 2])
        key = f" --key {client.run_id()}" if how == "split" else ""
        assert f"`runstate limits set '{name}'{key} --limit AMOUNT`" in str(refusal.value)
        assert capped.progress.currencies == {name: "USD"}
        assert (capped.progress.spent, capped.progress.projected) == ({name: Decimal("0.3")}, {name: Decimal("0.8")})
        client.setup(budgets={name: {"limit": "1", **settings}}, update=True)
        assert results(paid.map(range(8), name="v1", window=3)) == list(range(8))
    assert set(calls.values()) == {1}


def test_resuming_reads_the_finished_rows_in_bulk(client, name, traffic):
    async def echo(number):
        return number

    queue = client.queue(name, echo, concurrency=64)
    with serving(client):
        list(queue.map(range(256), name="v1"))
    traffic.requests.clear()
    assert results(queue.map(range(256), name="v1")) == list(range(256))
    assert sum(request[0].path.startswith("/tasks") for request in traffic.requests) == 3


@pytest.mark.parametrize(
    "fault", [CursorExpiredError("expired"), UnavailableError("no leader", status=503)], ids=["cursor", "outage"]
)
def test_lost_responses_lose_no_row(client, double, calls, traffic, fault):
    paths = {"/watch"} if isinstance(fault, CursorExpiredError) else {"/watch", "/tasks/submit-many"}

    async def lose(operations):
        path = operations[0].path
        if path in paths and (path != "/watch" or b"task.succeeded" in traffic.responses[-1]):
            paths.remove(path)
            raise fault

    traffic.after = lose
    with serving(client):
        assert results(double.map(range(6), name="v1", window=3)) == [0, 2, 4, 6, 8, 10]
    assert (paths, set(calls.values())) == (set(), {1})


@pytest.mark.slow
def test_batch_outlasts_a_leader_kill(crashable_cluster, name, calls):
    async def handler(number):
        calls[number] += 1
        return number

    with Runstate(**options(crashable_cluster.space(), run=name)) as client:
        echo = client.agent(name, handler)
        found = []
        with serving(client):
            for row in echo.map(range(60), name="v1", window=20, ordered=True):
                found.append(row.result)
                if row.index == 10:
                    crashable_cluster.leader().program.kill()
    assert found == list(range(60))
    assert calls.keys() == set(range(60))


def test_large_rows_pass_through_a_store_with_a_key_that_cannot_read_events(shared_space, name, tmp_path):
    (node,) = shared_space.cluster.nodes
    key = shared_space.do(node, "POST", "/keys", {"permissions": ["work", "resource_config"]})["key"]
    with Runstate(**options(shared_space, run=name, api_key=key, payload_store=tmp_path)) as client:
        shout = client.queue(name, lambda text: text.upper())
        with serving(client):
            assert results(shout.map(["a" * 70_000, "b"], name="v1")) == ["A" * 70_000, "B"]


def test_results_of_two_builds_are_reported(shared_space, name, caplog):
    for build, inputs in (("v1", [1]), ("v2", [1, 2])):
        with Runstate(**options(shared_space, run=name, build=build)) as client:
            echo = client.agent(name, lambda number: number)
            with serving(client):
                list(echo.map(inputs, name="reviews"))
        assert ("results of several builds: v1, v2" in caplog.text) == (build == "v2")


def test_terminal_and_console_learn_why_a_row_waits(client, shared_space, name, monkeypatch):
    class Terminal(io.StringIO):
        def isatty(self):
            return True

    def handler(number):
        if number == 0:
            raise ValueError("no rating")

    async def main():
        looping = asyncio.create_task(drain(grade.map(range(2), name="v1")))
        await asyncio.to_thread(eventually, lambda: why in terminal.getvalue(), what=terminal.getvalue)
        looping.cancel()
        await asyncio.wait([looping])

    async def drain(rows):
        async for _ in rows:
            pass

    why = "1 job waits for a retry, such as after ValueError: no rating"
    monkeypatch.setattr("sys.stderr", terminal := Terminal())
    grade = client.queue(name, handler, backoff="10m")
    with serving(client):
        asyncio.run(main())
    query = f"/events?scopeId={client.run_id()}&types=batch_progress&order=newest"
    last = shared_space.do(shared_space.cluster.nodes[0], "GET", query)["events"][0]["payload"]["data"]
    assert (last["total"], last["waits"], last["running"]) == (2, [why], False)
    assert last["summary"] in terminal.getvalue()


def test_stopped_batch_says_how_to_start_again(client, name):
    stop = client.queue(name, lambda number: client.stop())
    with serving(client), pytest.raises(StoppedError, match=r"batch 'v1' cannot continue.*a new name"):
        list(stop.map(range(5), name="v1", window=2))


def test_rows_of_a_data_frame_become_plain_data(client, name):
    class Frame:
        """Has what `map` uses of Polars."""

        columns = ("id", 1)
        shape = (1, 2)

        def iter_rows(self, named):
            yield {"id": array.array("q", [2**63 - 1]), 1: float("nan")}

    echo = client.queue(name, lambda row: row)
    with serving(client):
        assert results(echo.map(Frame(), name="v1")) == [{"id": [2**63 - 1], "1": None}]


def test_calls_that_cannot_work_are_refused(client, name, double):
    for inputs in ("reviews.csv", {"id": 1}):
        with pytest.raises(ConfigError, match="Pass a list of rows"):
            double.map(inputs, name="v1")
    lead = client.agent(f"{name}-lead", lambda count: list(double.map(range(count), name="v1")))
    with serving(client), pytest.raises(TaskFailedError, match="Use `gather`"):
        lead(3)
