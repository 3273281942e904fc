"""Steps, messages and interrupts of durable jobs."""

import asyncio
import dataclasses
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, copy_context
from decimal import Decimal

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate import ConfigError, ConflictError, NonRetryableError, RetryLater, Runstate, TaskFailedError, step
from runstate._core.session.session import Space
from runstate._core.work.job_context import JOB
from runstate.durable.history import store
from runstate.durable.state.identity import open_history
from tests.sdk.durable.scene import PATIENT, until, wait_for
from tests.sdk.support.proxy import Proxy
from tests.sdk.support.settings import options
from tests.sdk.support.workers import serving


@dataclasses.dataclass
class Refund:
    order: int
    amount: Decimal


class Declined(Exception):
    def __init__(self, code, *, connection):
        super().__init__(f"declined with {code}")
        self.code, self.connection = code, connection


def start(client, name, handler, **settings):
    return client.queue(name, handler, **{"durable": True, "backoff": 0, **PATIENT, **settings}).send(1)


def finish(client, job):
    with serving(client):
        return job.result(HANG_SECONDS)


def pause(client, job):
    with serving(client):
        wait_for(lambda: job.status().state == "delayed")


def seen_twice(client, name, program):
    """Return what a program sees when it runs, and when it is replayed."""
    seen = []

    def handle(_):
        seen.append(program())
        if len(seen) == 1:
            raise RetryLater(0)

    finish(client, start(client, name, handle))
    return seen


# ---------------------------------------------------------------------- results and errors


def test_outside_a_durable_job_a_step_is_a_plain_call_and_receive_fails(client, name):
    value = object()
    identity = step(lambda given: given, name="identity")
    assert identity(value) is value
    job = client.queue(name, lambda _: identity(runstate.receive("ok")), attempts=1).send(1)
    with pytest.raises(TaskFailedError, match="Pass durable=True"):
        finish(client, job)


@pytest.mark.parametrize("caller", ["job", "once"])
@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
def test_each_plain_call_has_its_own_key_which_the_next_attempt_keeps(client, name, caller, is_async):
    attempts = []
    connection = threading.Lock()

    async def pay_async(order):
        return runstate.context().key

    def refund(order):
        return (
            asyncio.run(step(pay_async)(order))
            if is_async
            else step(lambda _: runstate.context().key, name="pay")(order)
        )

    def work(_):
        is_first = len(attempts) % 2 == 0
        keys = {"other": refund(2)} if is_first else {}
        keys |= {"first": refund(1), "equal": refund(1), "opaque": refund(connection), "again": refund(connection)}
        if not is_first:
            keys["other"] = refund(2)
        attempts.append(keys)
        if is_first:
            raise ConnectionError

    handler = work if caller == "job" else client.once(work, name=name, key=str, attempts=2)
    queue = client.queue(name, lambda customer: handler(customer), attempts=2, backoff=0)
    with serving(client):
        for customer in ("acme", "hooli"):
            queue.send(customer).result(HANG_SECONDS)
    assert attempts == [attempts[0], attempts[0], attempts[2], attempts[2]]
    assert len({key for keys in attempts for key in keys.values() if len(key) <= 39}) == 10


def test_equal_calls_run_twice_with_their_own_keys_and_typed_results(client, name):
    keys = []

    @step
    def refund(order: int) -> Refund:
        keys.append(runstate.context().key)
        return Refund(order, Decimal("0.0004"))

    assert (
        seen_twice(client, name, lambda: [refund(2**63), refund(order=2**63)])
        == [[Refund(2**63, Decimal("0.0004"))] * 2] * 2
    )
    assert len(keys) == len(set(keys)) == 2


def test_a_result_keeps_half_of_a_surrogate_pair(client, name):
    @dataclasses.dataclass
    class Excerpt:
        text: str

    @step
    def read() -> Excerpt | Refund:
        return Excerpt("Done \ud83d")

    echo = step(lambda text: text, name="echo")
    seen = seen_twice(client, name, lambda: [read(), echo("\ude00"), echo("\ud83d\ude00")])
    assert seen == [[Excerpt("Done \ud83d"), "\ude00", "😀"]] * 2


def test_a_call_is_identified_without_ignored_and_default_arguments(client, name):
    calls = []

    @step(ignore=["db"])
    def read(db, page, size=10):
        calls.append(page)

    arguments = iter([{}, {"size": 10}])
    seen_twice(client, name, lambda: read(object(), 1, **next(arguments)))
    assert calls == [1]


def test_an_error_looks_the_same_when_it_is_replayed(client, name):
    @step
    def charge():
        raise Declined(51, connection=object())

    def program():
        with pytest.raises(Declined) as caught:
            charge()
        return str(caught.value), vars(caught.value)

    assert seen_twice(client, name, program) == [("declined with 51", {"code": 51})] * 2


def test_a_method_raises_an_os_error_with_its_file(client, name):
    class Workspace:
        @step
        def read(self, path):
            os.stat(path)

    def program():
        with pytest.raises(FileNotFoundError) as caught:
            Workspace().read("/no/such/file")
        return caught.value.errno, caught.value.filename

    assert seen_twice(client, name, program) == [(2, "/no/such/file")] * 2


def test_an_error_whose_class_cannot_be_found_keeps_its_base_class(client, name):
    class Refused(NonRetryableError):
        pass

    @step
    def charge(_):
        raise Refused("never")

    with pytest.raises(TaskFailedError, match="NonRetryableError: never") as caught:
        finish(client, start(client, name, charge))
    assert caught.value.attempts == 1


@pytest.mark.parametrize("depth", [1, 2])
def test_an_error_that_the_queue_lists_stays_final_without_its_class(client, name, depth):
    class Unreadable(ValueError):
        pass

    scans = []

    @step
    def scan(depth):
        if depth > 1:
            scan(depth - 1)
        scans.append(depth)
        raise Unreadable("no total")

    with pytest.raises(TaskFailedError, match="Unreadable: no total") as caught:
        finish(client, start(client, name, lambda _: scan(depth), non_retryable=Unreadable))
    assert (caught.value.attempts, scans) == (1, [1])


def test_calls_with_the_same_number_share_a_key_only_if_they_are_the_same(client, name, monkeypatch):
    """Jobs with one history ID stand for a job before and after a restore."""

    async def open_restored(execution):
        await open_history(execution)
        execution.store.id = "restored"

    monkeypatch.setattr("runstate.queues.worker.attempt.open_history", open_restored)
    transfer = step(lambda: runstate.context().key, name="transfer")
    pay = step(lambda amount: [runstate.context().key, transfer()], name="pay")
    queue = client.queue(name, lambda order: pay(order["amount"]), durable=True)
    with serving(client):
        first, same, other = (queue({"amount": amount, "n": n}) for n, amount in enumerate([12, 12, 40]))
    assert first == same == ["823ae45a9827ff2881f043/1-85692d4a", "823ae45a9827ff2881f043/2-6838ada1"]
    assert set(first).isdisjoint(other)


def test_retries_in_place_keep_the_key_and_the_finished_inner_steps(client, name):
    effects = []

    @step
    def reserve():
        effects.append("reserve")

    @step(attempts=3, backoff=0)
    def book(_):
        reserve()
        effects.append(runstate.context().key)
        if len(effects) < 4:
            raise ConnectionError("reset")

    job = start(client, name, book, attempts=1)
    finish(client, job)
    assert effects == ["reserve", *[effects[1]] * 3]
    assert [(each.name, each.parent, each.state) for each in job.steps()] == [
        ("book", None, "succeeded"),
        ("reserve", 1, "succeeded"),
    ]


def test_a_large_result_is_split_and_restored(client, name):
    download = step(lambda: os.urandom(700_000).hex(), name="download")
    first, replayed = seen_twice(client, name, download)
    assert first == replayed


def test_a_result_whose_last_part_was_not_written_is_computed_again(client, name, monkeypatch):
    calls, write = [], store.Store._write

    async def die_after_the_first_request(self, batch):
        if len(calls) == 1 and batch[0].record and batch[0].record["kind"] == "part":
            calls.append("died")
            raise runstate.InternalError("the worker died")
        await write(self, batch)

    @step
    def download(_):
        calls.append(runstate.context().key)
        return os.urandom(400_000).hex()

    monkeypatch.setattr(store.Store, "_write", die_after_the_first_request)
    assert finish(client, start(client, name, lambda _: len(download(1)))) == 800_000
    assert calls == [calls[0], "died", calls[0]]


@pytest.mark.parametrize(
    ("argument", "result", "message", "runs"),
    [
        (1, object, "has run, but its result cannot be recorded", 1),
        (1, lambda: os.urandom(13 << 14).hex(), "history is full", 1),
        (object(), dict, "cannot compute a key", 0),
    ],
    ids=["no JSON", "too large", "no key"],
)
def test_a_call_that_cannot_be_recorded_fails_the_job_although_it_was_swallowed(
    client, name, argument, result, message, runs, monkeypatch
):
    monkeypatch.setattr(store, "BYTES_MAX", store.BYTES_MAX >> 6)
    calls = []

    @step
    def tool(_):
        calls.append(1)
        return result()

    def handle(_):
        try:
            return tool(argument)
        except BaseException:
            return "the tool failed"

    with pytest.raises(TaskFailedError, match=message) as caught:
        finish(client, start(client, name, handle))
    assert (caught.value.attempts, len(calls)) == (1, runs)


def test_no_step_starts_in_a_full_history(client, name, monkeypatch):
    monkeypatch.setattr(store, "RECORDS_MAX", 5)
    calls = []
    append = step(calls.append, name="append")
    with pytest.raises(TaskFailedError, match="history is full"):
        finish(client, start(client, name, lambda _: [append(n) for n in range(5)]))
    assert calls == [0, 1]


@pytest.mark.parametrize("step_is_outermost", [True, False])
def test_a_replay_charges_no_budget(client, name, step_is_outermost):
    budget, keys = client.budget(name, reserve="0.25", limit="5"), []

    def search():
        keys.append(runstate.context().key)

    seen_twice(client, name, step(budget(search)) if step_is_outermost else budget(step(search)))
    assert Decimal(client.scopes.create().budget(name).status()["spent"]) == Decimal("0.25")
    assert [key.split("/")[1].split("-")[0] for key in keys] == ["1"]


@pytest.mark.parametrize("blocking", [False, True], ids=["async", "blocking"])
def test_a_wait_is_not_charged_to_the_budgets_around_it(client, name, blocking):
    budget = client.budget(name, reserve="0.25", limit="5")

    async def approve(_):
        return await asyncio.gather(runstate.areceive("ok"))

    tool = step(budget((lambda _: [runstate.receive("ok")]) if blocking else approve), name="approve")
    job = start(client, name, budget(tool))
    pause(client, job)
    assert Decimal(client.scopes.create().budget(name).status()["spent"]) == 0
    job.send("ok", True)
    assert finish(client, job) == [True]


def test_rejects_a_durable_handler_under_once(client, name):
    with pytest.raises(ConfigError, match="no effect on a handler under `once`"):
        client.queue(name, client.once(len), durable=True)


def test_a_step_warns_in_a_thread_without_the_handlers_context(client, name, caplog):
    with ThreadPoolExecutor() as pool:
        finish(client, start(client, name, lambda _: pool.submit(Context().run, step(str), 1).result()))
    assert "step 'str' is not recorded" in caplog.text


def test_a_full_space_refuses_a_start_but_takes_the_results_after_it(client, name, monkeypatch):
    monkeypatch.setattr("runstate.queues.worker.consumer.FIRST_PAUSE_SECONDS", 0.001)
    calls, request, refused = [], Space.request, threading.Event()

    async def refuse_once(self, method, path, body=None, **more):
        if not refused.is_set() and any(each.get("name") == "second" for each in (body or {}).get("records", ())):
            refused.set()
            raise runstate.ResourceExhaustedError("full", details={"spaceFull": True})
        return await request(self, method, path, body, **more)

    @step
    async def first():
        calls.append("first")
        await asyncio.to_thread(refused.wait, HANG_SECONDS)

    @step
    async def second():
        calls.append("second")

    async def handle(_):
        running = asyncio.ensure_future(first())
        await asyncio.to_thread(wait_for, lambda: calls)
        await asyncio.gather(running, second())

    monkeypatch.setattr(Space, "request", refuse_once)
    finish(client, start(client, name, handle, attempts=1))
    assert calls == ["first", "second"]


def test_threads_share_the_history(client, name):
    calls = []

    @step
    def square(n):
        calls.append(n)
        return n * n

    def program():
        with ThreadPoolExecutor(8) as pool:
            return [each.result() for each in [pool.submit(copy_context().run, square, n) for n in range(8)]]

    assert seen_twice(client, name, program) == [[n * n for n in range(8)]] * 2
    assert sorted(calls) == list(range(8))


def test_a_gather_replays_its_typed_results_and_errors(client, name):
    calls = []

    @client.queue(f"{name} child", attempts=1)
    def child(order: int) -> Refund:
        calls.append(order)
        return Refund(order, Decimal(1) / order)

    def program():
        refund, error = child.gather([4, 0], return_exceptions=True)
        return refund, type(error), error.input, error.job.status().state

    assert seen_twice(client, name, program) == [(Refund(4, Decimal("0.25")), TaskFailedError, 0, "failed")] * 2
    assert sorted(calls) == [0, 4]


# ---------------------------------------------------------------------- messages


def test_messages_are_buffered_ordered_by_topic_and_deduplicated(client, name):
    def chat(_):
        return [runstate.receive(topic, timeout=0) for topic in "abaaa"] + [runstate.receive("b", timeout="3d")]

    job = start(client, name, chat)
    for topic, data, key in [("a", 1, "k"), ("a", {"n": 2**63}, None), ("b", 3, None), ("a", 4, "k")]:
        job.send(topic, data, key=key)
    pause(client, job)
    job.send("a", "after the polls")
    job.send("b", 5)
    assert finish(client, job) == [1, 3, {"n": 2**63}, None, None, 5]
    assert job.status().attempt == 1
    with pytest.raises(ConflictError, match="SUCCEEDED"):
        job.send("a", 6)


def test_a_restart_does_not_extend_a_wait(client, name, memory_server):
    job = start(client, name, lambda _: runstate.receive("ok", timeout="3d"))
    pause(client, job)
    memory_server.advance("2d")
    job.wake()
    pause(client, job)
    memory_server.advance("1d")
    assert finish(client, job) is None
    assert [(each.kind, each.name, each.state) for each in job.steps()] == [("wait", "ok", "timed_out")]


def test_a_handler_sends_a_message_once(client, name):
    parent = client.queue(
        f"{name} parent", lambda _: list(iter(lambda: runstate.receive("a", timeout=0), None)), durable=True
    )
    job = parent.send(1, delay="1h")
    with pytest.raises(ConfigError, match="must not be None"):
        job.send("a", None)
    starts = []

    def child(_):
        job.send("a", "done")
        starts.append(1)
        if len(starts) == 1:
            raise RetryLater(0)

    queue = client.queue(name, child, durable=True)
    with serving(client, queues=[queue]):
        queue.send(1).result(HANG_SECONDS)
    job.wake()
    assert finish(client, job) == ["done"]


# ---------------------------------------------------------------------- interrupts


@pytest.mark.parametrize("blocking", [False, True], ids=["async handler", "event loop in a blocking handler"])
def test_a_wait_lets_its_siblings_finish_although_a_framework_cancels_them(client, name, blocking):
    effects = []

    @step
    async def refund():
        effects.append("began")
        await asyncio.sleep(0.2)
        effects.append("ended")

    async def program(_):
        tools = [asyncio.ensure_future(refund()), asyncio.ensure_future(runstate.areceive("ok"))]
        try:
            return await asyncio.gather(*tools)
        finally:
            for tool in tools:
                tool.cancel()

    job = start(client, name, (lambda _: asyncio.run(program(_))) if blocking else program)
    pause(client, job)
    job.send("ok", True)
    assert (finish(client, job), effects) == ([None, True], ["began", "ended"])


@pytest.mark.parametrize("blocking", [False, True], ids=["task", "thread"])
def test_an_error_beside_a_step_whose_start_is_being_written_lets_it_finish(client, name, monkeypatch, blocking):
    write = store.Store._write
    is_writing = threading.Event()
    has_raised = threading.Event()
    refunds = []

    async def write_after_the_error(self, batch):
        is_writing.set()
        await until(has_raised.is_set)
        await asyncio.sleep(0.1)
        await write(self, batch)

    def fail_once():
        if not has_raised.is_set():
            has_raised.set()
            raise OSError("the other tool is down")

    @step
    def refund():
        refunds.append(runstate.context().attempt)
        time.sleep(0.2)

    @step
    async def arefund():
        refunds.append(runstate.context().attempt)
        await asyncio.sleep(0.2)

    def with_thread(_):
        sibling = pool.submit(copy_context().run, refund)
        is_writing.wait(HANG_SECONDS)
        fail_once()
        sibling.result()

    async def with_task(_):
        sibling = asyncio.ensure_future(arefund())
        await until(is_writing.is_set)
        fail_once()
        await sibling

    monkeypatch.setattr(store.Store, "_write", write_after_the_error)
    with ThreadPoolExecutor(2) as pool:
        finish(client, start(client, name, with_thread if blocking else with_task))
    assert refunds == [1]


def test_a_wait_in_a_thread_of_an_async_handler_looks_like_a_cancellation(client, name):
    seen = []

    def tool():
        try:
            return runstate.receive("ok")
        except BaseException as error:
            seen.append(type(error))
            raise

    async def program(_):
        return await asyncio.to_thread(tool)

    job = start(client, name, program)
    pause(client, job)
    job.send("ok", "approved")
    assert (finish(client, job), seen) == ("approved", [asyncio.CancelledError])


def test_a_step_that_swallows_a_wait_is_not_recorded(client, name):
    @step
    def sub_agent(_):
        try:
            return runstate.receive("ok")
        except BaseException:
            return "the tool failed"

    job = start(client, name, sub_agent)
    pause(client, job)
    job.send("ok", "approved")
    assert finish(client, job) == "approved"


def test_a_stopping_worker_finishes_its_step_and_returns_the_job(client, name):
    calls, stops = [], []

    @step
    def work(n):
        calls.append(n)
        if n == 1:
            wait_for(lambda: stops)[0].set()

    job = start(client, name, lambda _: [work(n) for n in range(3)], attempts=1)
    with serving(client) as stop:
        stops.append(stop)
        stop.wait(HANG_SECONDS)
    assert (calls, job.status().state) == ([0, 1], "waiting")
    finish(client, job)
    assert calls == [0, 1, 2]


def test_a_replaced_attempt_cannot_append_and_stops(client, name, memory_server):
    began, resume, calls = threading.Event(), threading.Event(), []

    @step
    def slow():
        attempt = runstate.context().attempt
        if attempt == 1:
            began.set()
            resume.wait(HANG_SECONDS)
        return attempt

    def handle(_):
        try:
            calls.append(slow())
        except BaseException as error:
            calls.append(type(error).__name__)
            raise

    job = start(client, name, handle, concurrency=2)
    with serving(client):
        began.wait(HANG_SECONDS)
        memory_server.advance("11m")
        job.result(HANG_SECONDS)
        resume.set()
        wait_for(lambda: len(calls) == 2)
    assert calls == [2, "Interrupted"]


def test_a_step_that_returns_early_because_its_lease_is_lost_is_not_recorded(client, name):
    def search():
        job = JOB.get()
        if runstate.context().attempt == 1:
            job.delivery.lease.lose(runstate.LeaseLostError("held for a day", code="LEASE_RENEWALS_EXHAUSTED"))
        return "partial" if runstate.context().signal.is_set() else "complete"

    queue = client.agent(name, lambda task: step(search, name="search")(), backoff=0)
    assert finish(client, queue.send("ticket")) == "complete"


def test_retry_from_a_step_repeats_it_with_a_new_key(client, name):
    keys = []
    work = step(lambda n: keys.append((n, runstate.context().key)), name="work")

    def handle(_):
        work(1), work(2)
        if len(keys) < 3:
            raise NonRetryableError("wrong")

    job = start(client, name, handle)
    with pytest.raises(ConflictError):
        job.retry(from_step=1)
    for from_step in (None, 3):
        with pytest.raises(TaskFailedError):
            finish(client, job)
        job.retry(from_step=from_step)
    finish(client, job)
    assert ([n for n, _ in keys], len({key for _, key in keys})) == ([1, 2, 2], 3)


def test_a_worker_without_durable_leaves_a_job_with_a_history_alone(client, name):
    job = start(client, name, lambda _: runstate.receive("ok"))
    pause(client, job)
    job.send("ok", True)
    assert finish(client, client.queue(name, lambda n: n).send(2)) == 2
    assert job.status().state == "waiting"


def test_a_job_that_is_purged_as_it_resumes_does_not_stop_its_worker(client, name, monkeypatch):
    request = client.child(key="erased")
    load = store.Store.load
    purged = threading.Event()

    async def load_after_purge(self):
        delivery = self._job.delivery  # its lease ends unnoticed, as in an outage
        body = {**delivery.lease.body, "delayMs": 60_000}
        await delivery.space.request("POST", f"/messages/{delivery.message['id']}/postpone", body)
        await asyncio.to_thread(lambda: (request.stop(), request.purge(), purged.set()))
        await load(self)

    def handle(pauses):
        step(str, name="note")(pauses)
        if pauses:
            raise RetryLater(0)

    monkeypatch.setattr(store.Store, "load", load_after_purge)
    queue = client.agent(name, handle, concurrency=1)
    with runstate.use(request):
        queue.send(True)
    with serving(client):
        assert purged.wait(HANG_SECONDS)
        queue.send(False).result(HANG_SECONDS)


def test_a_resumed_job_reads_once_and_survives_lost_responses(shared_space, name):
    with (
        Proxy(shared_space.cluster.urls[0]) as proxy,
        Runstate(**options(shared_space, [proxy.url], run=name)) as client,
    ):
        calls = []
        append = step(calls.append, name="append")
        proxy.cut_replies(lambda request: b"/steps HTTP" in request, times=1)
        seen_twice(client, name, lambda: [append(n) for n in range(20)])
        methods = [request.split()[0] for request in proxy.requests if b"/steps" in request.partition(b"\r\n")[0]]
    assert (calls, methods.count(b"GET"), methods.count(b"POST")) == (list(range(20)), 1, 41)
