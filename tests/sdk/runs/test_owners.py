"""Work belongs to the job or the `use` block that has submitted it, or it is refused."""

import asyncio
import contextvars
import queue
import subprocess
import sys
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from decimal import Decimal
from functools import partial

import pytest

from chaos.harness.builds import tree_environ
from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate import ConfigError, NonRetryableError, TaskFailedError, use
from runstate._core.runtime import reporting
from runstate.llm import Meter
from tests.sdk.support.workers import serving

WARNING = "works in the default run"
CUSTOMERS = ["acme", "globex"]
PRICES = {"model": {"input": 0, "output": 1_000_000}}  # a dollar for each token


@pytest.fixture(autouse=True)
def forget_warnings(monkeypatch):
    monkeypatch.setattr(reporting, "_reported", set())


def request_of(client, customer):
    return client.child("request", key=customer, tags={"customer": customer})


def outcome_of(function, *arguments):
    try:
        return function(*arguments)
    except Exception as error:
        return error


def in_thread(function, *arguments):
    """Return the result or the error of a call in a plain thread."""
    outcomes = []
    thread = threading.Thread(target=lambda: outcomes.append(outcome_of(function, *arguments)))
    thread.start()
    thread.join()
    return outcomes[0]


def metered(client, name, **limits):
    with Meter(name, runstate=client, **limits).call("model", input_tokens=1, max_output_tokens=1) as call:
        call.report_usage(input_tokens=1, output_tokens=1)


def charge_customer(client, name):
    metered(client, f"{name} meter", budgets={name: {"limit": 5, "by": "customer"}}, prices=PRICES)


HOUSE_CALLS = {
    "budget": lambda client, name: client.budget(name, limit=5, reserve="0.01")(len)("May"),
    "send": lambda client, name: client.queue(name).send("May"),
    "emit": lambda client, name: client.emit("progress"),
    "meter": partial(metered, rpm=100),
}
CUSTOMER_CALLS = {
    "once": lambda client, name: client.once(len, name=name)("May"),
    "budget by tag": lambda client, name: client.budget(name, limit=5, by="customer", reserve="0.01")(len)("May"),
    "budget per run": lambda client, name: client.budget(name, limit=5, per="run", reserve="0.01")(len)("May"),
    "meter": charge_customer,
    "questions": lambda client, name: client.questions(),
}


# ---------------------------------------------------------------------- thread pools


def test_each_customer_gets_its_own_result_from_a_shared_pool(client, name, caplog):
    invoices = client.once(lambda db, month: db[month], name=name, ignore=["db"])
    has_left = threading.Event()
    pages = []
    with ThreadPoolExecutor(1) as pool:
        pool.submit(has_left.wait, HANG_SECONDS)  # the work starts after its block
        for customer in CUSTOMERS:
            with use(request_of(client, customer)):
                pages.append(pool.submit(invoices, {"May": customer}, "May"))
        has_left.set()
        assert pool.submit(invoices, {"May": "house"}, "May").result() == "house"
    assert ([page.result() for page in pages], caplog.text) == (CUSTOMERS, "")


def test_the_pool_of_a_plain_job_works_in_its_run(client, name, caplog):
    with ThreadPoolExecutor(1) as pool:
        jobs = client.queue(name, lambda _: pool.submit(client.run_id).result())
        with serving(client):
            for customer in CUSTOMERS:
                with use(request := request_of(client, customer)):
                    assert jobs("May") == request.run_id()
    assert caplog.text == ""


def test_a_thread_that_inherits_its_context_keeps_no_owner():
    program = """
import threading
from concurrent.futures import ThreadPoolExecutor
import runstate
from runstate.runs.run import used_run

name = lambda: print(getattr(used_run(), "name", None))
pool = ThreadPoolExecutor(1)
for customer in ["acme", "globex"]:
    with runstate.use(runstate.run(customer)):
        pool.submit(name).result()
        (thread := threading.Thread(target=name)).start()
        thread.join()
pool.submit(name).result()
"""
    command = [sys.executable, "-X", "thread_inherit_context=1", "-c", program]
    output = subprocess.check_output(command, env=tree_environ(), text=True)
    assert output.split() == ["acme", "None", "globex", "None", "None"]


# ---------------------------------------------------------------------- plain threads


@pytest.mark.parametrize("call", CUSTOMER_CALLS.values(), ids=CUSTOMER_CALLS)
def test_a_thread_under_use_is_refused_a_call_that_depends_on_the_customer(client, name, call):
    def in_its_pool():
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(call, client, name).result()

    with use(request_of(client, "acme")):
        errors = [in_thread(call, client, name), in_thread(in_thread, call, client, name), in_thread(in_its_pool)]
    for error in errors:
        assert isinstance(error, NonRetryableError)
        assert "Submit the work to a ThreadPoolExecutor" in str(error)


@pytest.mark.parametrize("call", HOUSE_CALLS.values(), ids=HOUSE_CALLS)
def test_any_other_call_of_such_a_thread_is_reported_once(client, name, caplog, call):
    in_thread(call, client, name)
    assert WARNING not in caplog.text
    with use(request_of(client, "acme")):
        outcomes = [in_thread(call, client, name), in_thread(call, client, name)]
    assert not any(isinstance(each, Exception) for each in outcomes)
    assert caplog.text.count(WARNING) == 1


def test_a_thread_that_outlives_its_block_continues_with_a_warning(client, name, caplog):
    inbox = queue.SimpleQueue()
    lengths = []
    with use(request_of(client, "acme")):
        thread = threading.Thread(target=lambda: lengths.append(client.once(len, name=name)(inbox.get())))
        thread.start()
    inbox.put("May")
    thread.join()
    assert (lengths, WARNING in caplog.text) == ([3], True)


def test_the_thread_of_a_job_is_refused_only_if_that_has_a_run(client, name):
    summary = client.once(len, name=name)
    jobs = client.queue(name, lambda month: str(in_thread(summary, month)))
    with serving(client):
        assert jobs("May") == "3"
        with use(request_of(client, "acme")):
            assert "was refused, because its thread" in jobs("May")


def test_threads_that_know_their_run_are_quiet(client, name, caplog):
    summary = client.once(len, name=name)
    jobs = client.queue(name, lambda month: summary(month))
    outside = contextvars.copy_context()

    def own_request():
        with use(request_of(client, "globex")):
            return summary("May")

    with serving(client), use(request_of(client, "acme")):
        lengths = [
            in_thread(contextvars.copy_context().run, summary, "May"),
            in_thread(own_request),
            in_thread(client.run("cache").once(len, name=name), "May"),
            in_thread(client.slots(name, max=1)(len), "May"),
            in_thread(outside.run, jobs, "May"),  # another request, in a thread of an async web server
        ]
    assert (lengths, caplog.text) == ([3] * 5, "")


# ---------------------------------------------------------------------- queues


@dataclass
class Message:
    text: str
    reply: object


@pytest.mark.parametrize("form", [tuple, list, dict, Message])
@pytest.mark.parametrize("kind", [Future, threading.Event])
def test_a_reader_is_refused_while_another_owner_waits_for_it(client, name, form, kind):
    summary = client.once(len, name=name)
    inbox = queue.Queue()
    reply = kind()
    items = {tuple: ("May", reply), list: ["May", reply], dict: {"reply": reply}, Message: Message("May", reply)}

    def read():
        with use(request_of(client, "acme")):
            inbox.get()
            assert "call_through" in str(outcome_of(summary, "May"))
            with use(waiting):
                assert summary("May") == 3
            reply.set() if kind is threading.Event else reply.set_result(None)
            return summary("June")

    with use(waiting := request_of(client, "globex")):
        inbox.put(items[form])
        assert in_thread(read) == 4


@pytest.mark.parametrize(
    ("owner", "channel"), [("job", "event"), ("job", "message"), ("job", "list"), ("use", "event"), ("use", "message")]
)
def test_a_shared_task_does_not_bill_the_customer_who_has_started_it(client, name, owner, channel):
    """Only an event shows whose work a message is. Without one, the task's owner must have ended."""
    inbox = asyncio.Queue()
    backlog = []
    tasks = []
    outcomes = []

    async def take():
        if channel != "list":
            return await inbox.get()
        while not backlog:
            await asyncio.sleep(0.001)
        return backlog.pop()

    async def call_model():
        while True:
            item = await take()
            outcomes.append(await asyncio.to_thread(outcome_of, charge_customer, client, name))
            if channel == "event":
                item[1].set()

    async def summarize(text):
        tasks[:] = tasks or [asyncio.create_task(call_model())]
        expected = len(outcomes) + 1
        put = backlog.append if channel == "list" else inbox.put_nowait
        put((text, asyncio.Event()) if channel == "event" else text)
        while len(outcomes) < expected:
            await asyncio.sleep(0.001)

    async def serve_requests():
        for customer in CUSTOMERS:
            with use(request_of(client, customer)):
                await summarize("a text")

    if owner == "use":
        asyncio.run(serve_requests())
    else:
        jobs = client.queue(name, summarize)
        with serving(client):
            for customer in CUSTOMERS:
                with use(request_of(client, customer)):
                    jobs.send("a text").result(HANG_SECONDS)
    assert (outcomes[0], "call_through" in str(outcomes[1])) == (None, True)
    assert [request_of(client, customer).spent(name) for customer in CUSTOMERS] == [1, 0]


@pytest.mark.parametrize("lent", [object(), "an API key"], ids=["connection", "value"])
def test_tasks_keep_their_runs_after_their_blocks_and_share_a_pool(client, name, caplog, lent):
    connections = asyncio.Queue()
    connections.put_nowait(lent)

    async def work():
        connections.put_nowait(await connections.get())
        await asyncio.to_thread(charge_customer, client, name)

    async def main():
        tasks = []
        for customer in CUSTOMERS:
            with use(request_of(client, customer)):
                tasks.append(asyncio.create_task(work()))
        await asyncio.gather(*tasks)

    asyncio.run(main())
    assert ([request_of(client, each).spent(name) for each in CUSTOMERS], caplog.text) == ([Decimal(1)] * 2, "")


# ---------------------------------------------------------------------- generators


def current(client):
    """Return the key of the current run, or None for the default run."""
    return client.once(lambda: client.context().run.key, name="current")()


@contextmanager
def tenant_of(client, customer):
    with use(request_of(client, customer)):
        yield


def stream_for(client, run, enter=use):
    with enter(run):
        yield current(client)
        with suppress(KeyError):
            yield current(client)
        yield current(client)
    yield current(client)


@pytest.mark.parametrize("is_wrapped", [False, True])
@pytest.mark.parametrize("consumer", ["one context", "copied contexts", "threads"])
def test_interleaved_generators_keep_their_runs(client, caplog, consumer, is_wrapped):
    @contextmanager
    def wrapped(run):
        with ExitStack() as stack:
            yield stack.enter_context(use(run))

    def resume(step, *arguments):
        if consumer == "threads":
            return in_thread(step, *arguments)
        return step(*arguments) if consumer == "one context" else contextvars.copy_context().run(step, *arguments)

    streams = [stream_for(client, request_of(client, each), wrapped if is_wrapped else use) for each in CUSTOMERS]
    assert [resume(next, each) for each in streams * 2] == CUSTOMERS * 2
    assert [resume(each.throw, KeyError()) for each in streams] == CUSTOMERS
    for each in streams:
        resume(each.close)
    assert (current(client), caplog.text) == (None, "")


def test_async_generator_and_its_tasks_keep_their_run_if_each_step_has_a_task(client, caplog):
    async def stream(customer):
        with use(request_of(client, customer)):
            try:
                while True:
                    yield await asyncio.create_task(asyncio.to_thread(current, client))
            finally:
                closed.append(current(client))

    async def main():
        streams = [stream(customer) for customer in CUSTOMERS]
        seen = [await asyncio.gather(*map(anext, streams)) for _ in range(2)]
        await asyncio.gather(*(each.aclose() for each in streams))
        return seen

    closed = []
    assert (asyncio.run(main()), closed, caplog.text) == ([CUSTOMERS] * 2, CUSTOMERS, "")


def test_consumer_keeps_its_own_run_beside_a_suspended_generator(client):
    stream = stream_for(client, request_of(client, "acme"))
    with tenant_of(client, "globex"):
        assert [(item, current(client)) for item in stream] == [("acme", "globex")] * 3 + [("globex", "globex")]
    assert current(client) is None


@pytest.mark.parametrize("end", ["here", "in a block", "in a thread"])
def test_fixture_lends_its_run_until_its_block_ends(client, end):
    def fixture(outer, inner):
        with use(outer), use(inner):
            yield

    steps = fixture(*(request_of(client, each) for each in CUSTOMERS))
    next(steps)
    assert current(client) == "globex"
    with use(client.run("other")) if end == "in a block" else nullcontext():
        in_thread(list, steps) if end == "in a thread" else list(steps)
    assert current(client) is None


def test_context_manager_that_exits_in_another_context_is_reported(client, caplog):
    tenant = tenant_of(client, "acme")
    contextvars.copy_context().run(tenant.__enter__)
    tenant.__exit__(None, None, None)
    assert "ended in another context" in caplog.text


@pytest.mark.slow
def test_a_synchronous_fastapi_stream_can_yield_under_use_but_no_such_dependency(client):
    from fastapi import Depends, FastAPI
    from fastapi.responses import StreamingResponse
    from fastapi.testclient import TestClient

    request = request_of(client, "acme")

    @contextmanager
    def tenant():
        with use(request):
            yield

    def direct():
        with use(request):
            try:
                yield "text"
            finally:
                pass

    def wrapped():
        with ExitStack() as stack:
            stack.enter_context(tenant())
            yield

    def closed():
        with tenant():
            run_id = client.run_id()
        yield run_id

    async def in_loop():
        with use(request):
            yield

    def get(route, *dependencies):
        app = FastAPI()
        app.get("/", dependencies=[Depends(each) for each in dependencies])(route)
        return TestClient(app).get("/").text.strip('"')

    def run_id():
        return client.run_id()

    for arguments in [(run_id, direct), (run_id, wrapped)]:
        with pytest.raises(ConfigError, match="Define it with `async def`"):
            get(*arguments)
    pages = [get(run_id, closed, in_loop), get(tenant()(run_id)), get(lambda: StreamingResponse(closed()))]
    assert pages == [request.run_id()] * 3
    assert get(lambda: StreamingResponse(f"{key}," for key in stream_for(client, request))) == "acme,acme,acme,None,"


# ---------------------------------------------------------------------- the end of the worker's run


@pytest.mark.parametrize("verb", ["finish", "stop"])
def test_a_handler_cannot_end_the_jobs_of_other_customers(client, name, verb):
    with use(request_of(client, "acme")):
        waiting = client.queue(f"{name} refunds").send(500)
    jobs = client.queue(name, lambda _: getattr(client, verb)())
    with serving(client, queues=[jobs]):
        job = jobs.send(1)
        with pytest.raises(TaskFailedError, match=f"failed to {verb} run .* send the job under `use`"):
            job.result(HANG_SECONDS)
        with use(request := request_of(client, "globex")):
            outcome_of(jobs, 1)
        eventually(lambda: client.scope(request.run_id()).status()["effective"] != "ACTIVE", what="the request to end")
    assert (job.status().attempt, waiting.status().state) == (1, "waiting")


@pytest.mark.parametrize("ending", ["idle", "request", "request and error"])
def test_a_handler_finishes_a_run_with_idle_children_unless_a_request_arrives(memory_server, client, name, ending):
    producer = memory_server.client(run=name)
    run = producer.scope(producer.run_id())
    request = request_of(producer, "acme")
    request.run_id()

    def bill_all(_):
        client.finish()
        if ending != "idle":
            request.queue(f"{name} refunds").send(500)
        if ending == "request and error":
            raise NonRetryableError("a bug")

    jobs = client.queue(name, bill_all)
    job = producer.queue(name).send("night")
    with serving(client, queues=[jobs]):
        outcome_of(job.result, HANG_SECONDS)
    assert run.status()["effective"] == ("COMPLETED" if ending == "idle" else "ACTIVE")
