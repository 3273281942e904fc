"""A queue's `on_failure` hook learns of each job that ends without success, and can undo its steps."""

import asyncio
import logging
import threading
import time
from dataclasses import dataclass
from datetime import datetime
from functools import partial

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate import ConfigError, ConflictError, NonRetryableError, TaskFailedError, step, testing
from runstate._core.runtime.loop import run_sync
from runstate.durable.state import routines
from tests.sdk.durable.scene import until, wait_for
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.usefixtures("short_timers")


@dataclass
class Order:
    flight: str


class Airline:
    """A booking that reserves a seat and then fails while the airline `is_down`, and a hook that releases seats."""

    def __init__(self, client, name, **options):
        self.seats = {}
        self.failures = []
        self.is_down = True
        self.may_undo = threading.Event()
        self.may_undo.set()
        self.reserve = step(self._reserve, name="reserve")
        self.book = client.agent(name, self._book, attempts=1, **options)
        self.book.on_failure(self._release, undo=True, attempts=1)

    def _reserve(self, flight):
        self.seats[runstate.context().key] = flight
        return f"seat on {flight}"

    def _book(self, order: Order) -> bool:
        self.reserve(order.flight)
        if self.is_down:
            raise ConnectionError("the airline is down")
        return order.flight in self.seats.values()

    def _release(self, failure):
        self.failures.append(failure)
        assert self.may_undo.wait(HANG_SECONDS)
        for each in failure.steps:
            self.seats.pop(each.key, None)


@pytest.fixture
def server():
    with testing.server() as started:
        yield started


@pytest.fixture
def client(server, name):
    return server.client(run=name)


def hook_of(client, job):
    return run_sync(client._space.request("GET", f"/tasks/{job.id}")).body.get("hook")


def has_failed(job):
    return job.status().state == "failed"


def test_hook_gets_the_typed_input_and_the_steps_and_a_retry_then_starts_over(client, name):
    airline = Airline(client, name)
    airline.may_undo.clear()
    with serving(client, queues=[airline.book]):
        with runstate.use(client.child("request", tags={"customer": "acme"})):
            job = airline.book.send(Order("LH 400"))
        (failure,) = wait_for(lambda: airline.failures)
        assert (failure.job_id, failure.state, failure.budget) == (job.id, "failed", None)
        assert (failure.input, failure.tags) == (Order("LH 400"), {"customer": "acme"})
        assert failure.reason == "ConnectionError: the airline is down"
        assert [(each.name, each.content.result) for each in failure.steps] == [("reserve", "seat on LH 400")]
        with pytest.raises(ConflictError, match="has yet to undo its steps"):
            job.retry()
        airline.is_down = False
        airline.may_undo.set()
        wait_for(lambda: hook_of(client, job) is None)
        assert job.retry().result(HANG_SECONDS) is True
    assert len(airline.seats) == 1
    assert failure.steps[0].key not in airline.seats


def test_async_hook_of_a_plain_queue_works_in_the_workers_run_after_a_stop(client, name):
    told = []
    mail = client.queue(f"{name} mail", told.append)
    book = client.queue(name, lambda _: runstate.context().signal.wait(HANG_SECONDS) and 1 / 0)

    @book.on_failure
    async def apologize(failure):
        await mail.acall([failure.input, failure.state, failure.reason, failure.steps])

    request = client.child("request")
    with serving(client):
        with runstate.use(request):
            job = book.send("LH 400")
        wait_for(lambda: job.status().state == "running")
        request.stop()
        request.purge(erase=True)
    assert told == [["LH 400", "cancelled", "scope_cancelled", []]]


@pytest.mark.parametrize("end", ["cancel", "timeout"])
@pytest.mark.parametrize("kind", ["sync", "thread", "async", "nested"])
def test_hook_waits_for_a_step_that_outlasts_its_attempt(server, client, name, end, kind):
    order = []
    may_return = threading.Event()

    @step
    def reserve():
        order.append("started")
        assert may_return.wait(HANG_SECONDS)
        order.append("reserved")

    @step
    async def request():
        order.append("started")
        assert await asyncio.to_thread(may_return.wait, HANG_SECONDS)
        order.append("reserved")

    @step
    async def request_beside_a_wait():
        await asyncio.gather(request(), runstate.asleep("1h"))

    async def book_async(_):
        await {"thread": partial(asyncio.to_thread, reserve), "async": request, "nested": request_beside_a_wait}[kind]()

    handler = (lambda _: reserve()) if kind == "sync" else book_async
    book = client.agent(name, handler, attempts=1, lease="5s", timeout=0.5 if end == "timeout" else None)
    book.on_failure(lambda failure: order.append(f"hook: {failure.steps[0].state}"), undo=True)
    with serving(client):
        job = book.send("LH 400")
        wait_for(lambda: order)
        if end == "cancel":
            job.cancel()
        wait_for(lambda: job.status().state in ("failed", "cancelled"))
        wait_for(lambda: datetime.fromisoformat(hook_of(client, job)["heldUntil"]).timestamp() > time.time() + 20)
        server.advance("20s")  # beyond the lease
        assert "taskId" not in hook_of(client, job)
        may_return.set()
        wait_for(lambda: len(order) == 3)
    assert order == ["started", "reserved", "hook: started"]


@pytest.mark.parametrize("join", ["gather", "task group"])
def test_each_customers_hook_waits_for_its_own_step_beside_a_failed_branch(client, name, join):
    orders = {"Acme": [], "Globex": []}
    may_return = {customer: threading.Event() for customer in orders}

    @step
    async def reserve(customer):
        orders[customer].append("started")
        await until(may_return[customer].is_set)
        orders[customer].append("reserved")

    async def fail(customer):
        await until(lambda: orders[customer])
        raise ValueError("no room")

    async def book(customer):
        try:
            if join == "gather":
                await asyncio.gather(reserve(customer), fail(customer))
            else:
                async with asyncio.TaskGroup() as group:
                    group.create_task(reserve(customer))
                    group.create_task(fail(customer))
        finally:
            orders[customer].append("raised")

    queue = client.agent(name, book, attempts=1)
    queue.on_failure(lambda failure: orders[failure.input].append("hook"), undo=True)
    with serving(client):
        for customer in orders:
            queue.send(customer)
        wait_for(lambda: all("raised" in order for order in orders.values()))
        for customer, order in orders.items():
            may_return[customer].set()
            wait_for(lambda order=order: "hook" in order)
    assert list(orders.values()) == [["started", "raised", "reserved", "hook"]] * 2


@pytest.mark.parametrize("undo", [False, True])
@pytest.mark.parametrize("kind", ["sync", "thread"])
def test_worker_warns_if_a_handlers_own_loop_cancels_a_step_that_an_undo_should_wait_for(
    client, name, caplog, kind, undo
):
    started = []

    @step
    async def reserve():
        started.append(True)
        await asyncio.Event().wait()

    async def fail():
        await until(lambda: started)
        raise ValueError("no room")

    async def branches():
        await asyncio.gather(reserve(), fail())

    def book(_):
        asyncio.run(branches())

    async def book_in_thread(flight):
        await asyncio.to_thread(book, flight)

    queue = client.agent(name, book if kind == "sync" else book_in_thread, attempts=1)
    queue.on_failure(lambda _: None, undo=undo)
    with serving(client), pytest.raises(TaskFailedError, match="no room"):
        queue.send("LH 400").result(HANG_SECONDS)
    assert ("has cancelled step 'reserve' in an event loop of its own" in caplog.text) == undo


@pytest.mark.parametrize("undo", [False, True])
def test_async_step_that_hangs_is_cancelled_once_no_undo_waits_for_it(client, name, monkeypatch, caplog, undo):
    if undo:
        monkeypatch.setattr(routines, "HOLD_SECONDS_MAX", 0.1)
    order = []

    @step
    async def hang():
        order.append("started")
        try:
            await asyncio.Event().wait()
        finally:
            order.append("cancelled")

    async def book(_):
        await hang()

    queue = client.agent(name, book)
    queue.on_failure(lambda _: order.append("hook"), undo=undo)
    with serving(client):
        job = queue.send("LH 400")
        wait_for(lambda: order)
        job.cancel()
        wait_for(lambda: len(order) == 3)
    assert order == ["started", "cancelled", "hook"]
    assert "event loop of its own" not in caplog.text


def test_divergence_says_that_a_retry_after_the_undo_starts_over(client, name):
    questions = iter(["Book it?", "Book the flight?"])
    queue = client.agent(name, lambda _: runstate.ask(next(questions)), replay_timeout=0.1)
    queue.on_failure(lambda _: None, undo=True)
    with serving(client):
        job = queue.send("LH 400")
        wait_for(lambda: job.status().state == "delayed")
        job.questions()[0].answer(True)
        with pytest.raises(TaskFailedError, match="hook will undo the job's steps, so a retry starts over"):
            job.result(HANG_SECONDS)


def test_worker_that_has_stopped_a_cancelled_job_lets_the_hook_start_before_the_lease_ends(client, name):
    told = []

    async def book(_):
        await asyncio.Event().wait()

    queue = client.agent(name, book, lease="10m")
    queue.on_failure(told.append, undo=False)
    with serving(client):
        job = queue.send("LH 400")
        wait_for(lambda: job.status().state == "running")
        job.cancel("the customer has left")
        assert wait_for(lambda: told)[0].reason == "the customer has left"


@pytest.mark.parametrize("how", ["call", "gather"])
def test_retried_lead_pauses_until_the_hook_of_its_sub_agent_has_ended(client, name, how):
    airline = Airline(client, f"{name} flights")
    airline.may_undo.clear()
    wait = airline.book if how == "call" else lambda order: airline.book.gather([order])[0]
    trip = client.agent(name, lambda flight: wait(Order(flight)), attempts=1, pause_after=0.05)
    with serving(client):
        job = trip.send("LH 400")
        wait_for(lambda: has_failed(job) and airline.failures)
        airline.is_down = False
        job.retry()
        wait_for(lambda: job.status().state == "delayed")
        airline.may_undo.set()
        assert job.result(HANG_SECONDS) is True


def test_failed_hook_is_listed_and_blocks_the_retry_until_it_has_succeeded(client, name):
    attempts = []

    def release(failure):
        attempts.append(failure)
        if len(attempts) == 1:
            raise NonRetryableError("a bug")

    book = client.agent(name, lambda _: 1 / 0, attempts=1)
    book.on_failure(release, undo=True)
    with serving(client):
        job = book.send("LH 400")
        (failed,) = wait_for(book.hook.failed)
        with pytest.raises(ConflictError, match=f"retry job {failed.job.id} first"):
            job.retry()
        assert book.hook.retry_failed() == 1
        failed.job.result(HANG_SECONDS)
        job.retry()


def test_worker_of_only_a_hook_outlasts_the_run_of_the_hooks_but_not_its_own(client, name):
    told = []
    book = client.agent(name, lambda _: None)
    book.on_failure(lambda failure: told.append(failure.input), undo=False)
    worker = threading.Thread(target=client.serve, kwargs={"queues": [book.hook]}, daemon=True)
    worker.start()
    for flight in ("first", "second"):
        book.send(flight).cancel()
        wait_for(lambda flight=flight: flight in told)
        client.run("runstate.hooks").stop()
    client.stop()
    worker.join(HANG_SECONDS)
    assert not worker.is_alive()


def test_purge_names_the_hook_that_has_no_worker(client, name):
    book = client.agent(name, lambda _: None)
    book.on_failure(print, undo=False)
    request = client.child("request")
    with runstate.use(request):
        book.send("LH 400")
    request.stop()
    with pytest.raises(ConflictError, match=f"failure hook in queue '{name}.on_failure'"):
        request.purge()


def test_change_of_undo_needs_setup_and_old_code_then_leaves_the_undo_to_new_code(server, client, name):
    def deploy(undo):
        deployed = server.client(run=name)
        book = deployed.agent(name, lambda _: None)
        book.on_failure(print, undo=undo, attempts=1)
        return deployed, book

    old, old_book = deploy(False)
    old_book.send("first")
    with pytest.raises(ConflictError, match=r"on_failure='notify', not on_failure='undo'.*update=True"):
        deploy(True)[1].send("second")
    client.setup(queues={name: {"on_failure": "undo"}}, update=True)
    deploy(True)[1].send("second").cancel()
    with serving(old, queues=[old_book.hook]):
        (failed,) = wait_for(old_book.hook.failed)
    assert "defines it without undo=True" in str(failed)


@pytest.mark.parametrize("how", ["call", "gather"])
@pytest.mark.parametrize("durable", [True, False])
def test_bulk_retry_leaves_out_only_the_sub_agents_whose_failure_a_lead_has_received(
    client, name, caplog, how, durable
):
    def handle(role):
        if role == "lead":
            queue.send("receipt")
            with pytest.raises(TaskFailedError):
                queue("flight") if how == "call" else queue.gather(["flight"], need=1)
        raise NonRetryableError(role)

    queue = client.queue(name, handle, durable=durable)
    with serving(client):
        queue.send("lead")
        wait_for(lambda: len(queue.failed()) == 3)
    assert queue.retry_failed(skip_sub_agents=True) == 1
    with caplog.at_level(logging.INFO, "runstate"):
        assert queue.retry_failed() == 1
    assert "retried 1, left out 1 that" in caplog.text
    assert [each.input for each in queue.failed()] == ["flight"]
    assert queue.retry_failed(skip_sub_agents=False) == 1


@pytest.mark.parametrize("how", ["once", "stacked once", "once in a step", "named gather"])
def test_retry_after_an_undo_repeats_the_stored_work_of_its_job_and_no_other(client, name, how):
    done = []
    fares = client.once(lambda: done.append("fares"), name="fares")
    seats = client.queue(f"{name} seats", done.append)
    reserve = {
        "once": client.once(done.append, name="reserve"),
        "stacked once": client.once(client.slots(name, max=1)(lambda seat: done.append(seat)), name="stacked"),
        "once in a step": step(lambda seat: client.once(done.append, name="inner")(seat), name="reserve"),
        "named gather": lambda seat: seats.gather([seat], name="seats"),
    }[how]

    def handle(seat):
        fares()
        reserve(seat)
        if "released" not in done:
            raise NonRetryableError("the bank is down")

    book = client.agent(name, handle)
    book.on_failure(lambda _: done.append("released"), undo=True)
    fares()
    with serving(client):
        job = book.send("14A")
        wait_for(lambda: "released" in done and hook_of(client, job) is None)
        job.retry().result(HANG_SECONDS)
    assert done == ["fares", "14A", "released", "14A"]


def test_invalid_definitions_are_refused(client, name):
    book = client.agent(name, lambda _: None)
    book.on_failure(print, undo=False)
    for problem, define in {
        "has no handler": lambda: client.agent("other").on_failure(print),
        "has no steps to undo": lambda: client.queue("other", lambda _: None).on_failure(print, undo=True),
        "already has the hook": lambda: book.on_failure(repr, undo=False),
        "Pass undo=True if": lambda: client.agent("other", lambda _: None).on_failure(print),
        "and undo=False otherwise": lambda: client.queue("other", lambda _: None, durable=True).on_failure(print),
        "is a hook itself": lambda: book.hook.on_failure(print),
        "ttl= does not apply": lambda: book.on_failure(print, ttl="1h"),
        "gets its jobs from the cluster": lambda: book.hook.send("tsk_1"),
        "must be 'notify', 'undo' or 'none'": lambda: client.setup(queues={name: {"on_failure": True}}),
    }.items():
        with pytest.raises(ConfigError, match=problem):
            define()


def test_made_up_failure_has_its_steps_newest_first():
    failure = testing.failure(Order("LH 400"), state="cancelled", steps=[("reserve", {"seat": 7}), "charge"])
    assert (failure.input, failure.reason) == (Order("LH 400"), "cancelled")
    assert [(each.name, each.state, each.key, each.content.result) for each in failure.steps] == [
        ("charge", "started", "test-step-2", None),
        ("reserve", "succeeded", "test-step-1", {"seat": 7}),
    ]
