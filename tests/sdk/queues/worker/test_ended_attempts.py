"""A synchronous handler cannot be cancelled, so the SDK refuses its waits and spending after its attempt."""

import asyncio
import threading
from contextlib import suppress
from queue import Queue

import pytest

import runstate
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import LeaseLostError, RunstateError, StoppedError, TaskFailedError, use
from runstate._core.runtime.loop import run_sync
from runstate.llm import Meter
from tests.sdk.support.workers import serving


def notice(client):
    """Renew the client's leases now, so that it need not wait for its next poll."""
    run_sync(client._space.leases.renew_all())


def metered_call(client):
    with Meter("llm", rpm=100, runstate=client).call("model", input_tokens=10):
        pass


WAITS = {
    "result": lambda client: client.queue("unserved")(1),
    "gather": lambda client: client.queue("unserved").gather([1]),
    "sleep": lambda client: client.sleep("nap", "1h"),
    "together": lambda client: client.together("meeting", 2),
    "events": lambda client: [event for event in client.events() if event.type == "never"],
    "claim": lambda client: client.scope(client.run_id()).claim("taken").acquire(wait=True),
    "limit": lambda client: client.limit(f"{client.run_id()}", max=1, per="day")(list)(),
}


@pytest.mark.parametrize("wait", WAITS)
def test_wait_ends_when_the_job_is_cancelled(client, name, wait):
    outcomes, waiting = Queue(), threading.Event()

    @client.queue(name)
    def request(_):
        waiting.set()
        try:
            WAITS[wait](client)
        except RunstateError as error:
            outcomes.put(error)

    WAITS["limit"](client)
    with client.scope(client.run_id()).claim("taken").acquire(), serving(client):
        job = request.send(None)
        assert waiting.wait(BEFORE_EXPIRY_SECONDS)
        job.cancel("the user pressed stop")
        notice(client)
        error = outcomes.get(timeout=BEFORE_EXPIRY_SECONDS)
    assert isinstance(error, LeaseLostError)
    assert "the job was cancelled: the user pressed stop" in str(error)


def test_unnamed_gather_cancels_its_jobs_when_its_attempt_times_out(client, name, start_timeout):
    steps = client.queue(f"{name} steps")
    request = client.queue(name, lambda _: steps.gather(range(3)), timeout=0.2, attempts=1)
    client.mailboxes.ensure(steps.name)
    mailbox = client.scope(client.run_id()).mailbox(steps.name)
    with serving(client):
        job = request.send(None)
        eventually(lambda: mailbox.status()["ready"] == 3, what="the steps are sent")
        start_timeout()
        with pytest.raises(TaskFailedError, match="timeout"):
            job.result(HANG_SECONDS)
    eventually(
        lambda: mailbox.status()["ready"] == 0, within_seconds=BEFORE_EXPIRY_SECONDS, what="the steps are cancelled"
    )


def test_ended_attempt_can_clean_up_but_not_spend(client, name):
    cleanup, unserved, refused = client.queue(f"{name} cleanup"), client.queue(f"{name} unserved"), Queue()
    spending = (
        lambda: metered_call(client),
        client.budget(name, reserve=1, limit=10)(list),
        lambda: unserved(1),
        lambda: unserved.gather([1], name="steps"),
    )

    @client.queue(name)
    def request(_):
        request.job(runstate.context().job_id).cancel()
        notice(client)
        for call in spending:
            with pytest.raises(LeaseLostError, match="the job was cancelled"):
                call()
        refused.put(cleanup.send(None))

    with serving(client):
        request.send(None)
        assert refused.get(timeout=HANG_SECONDS).status().state == "waiting"
    client.mailboxes.ensure(unserved.name)
    assert client.scope(client.run_id()).mailbox(unserved.name).status()["ready"] == 0


def test_once_function_that_swallows_the_refusal_stores_nothing(client, name):
    calls = []

    @client.once(name=f"{name} finished")
    def finished():
        calls.append("finished")
        request.job(runstate.context().job_id).cancel()
        notice(client)
        return "paid for"

    @client.once(name=name, attempts=1)
    def agent():
        found = finished()
        with suppress(RunstateError):  # as a framework does with the error of a tool
            metered_call(client)
            return f"{found} and checked"
        return found

    request = client.queue(name, lambda _: agent())
    with serving(client):
        job = request.send(None)
        with pytest.raises(TaskFailedError):
            job.result(BEFORE_EXPIRY_SECONDS)
        assert job.retry().result(BEFORE_EXPIRY_SECONDS) == "paid for and checked"
    assert calls == ["finished"]


def test_next_attempt_need_not_wait_for_the_once_key_of_a_stuck_thread(client, name, start_timeout):
    stuck, done = threading.Event(), threading.Event()

    @client.once(name=name, lease="10m")
    def step():
        if not stuck.is_set():
            stuck.set()
            start_timeout()
            done.wait(600)
        return "second"

    request = client.queue(name, lambda _: step(), timeout=0.2, attempts=2, backoff=0)
    with serving(client):
        assert request.send(None).result(HANG_SECONDS) == "second"
        done.set()


@pytest.mark.parametrize(
    ("ending", "reason"),
    [
        ("cancel", "the job was cancelled: no longer needed, its run has ended"),
        ("stop", "the job was cancelled, because its run has ended"),
        ("gather", "the job was cancelled, because its gather no longer needs it"),
        ("expiry", "the attempt was replaced: the token is no longer valid"),
    ],
)
def test_signal_says_why_the_attempt_ended(client, name, memory_server, ending, reason):
    contexts, errors, run = Queue(), Queue(), client.child()

    @client.queue(name, concurrency=2, attempts=1)
    def work(waits):
        if waits:
            contexts.put(context := runstate.context())
            context.signal.wait(HANG_SECONDS)
            errors.put(context.signal.reason)
        else:
            eventually(contexts.qsize, what="the other job runs")

    with serving(client), use(run):
        work.gather([True, False], need=1) if ending == "gather" else work.send(True)
        job = work.job(contexts.get(timeout=HANG_SECONDS).job_id)
        if ending == "cancel":
            job.cancel("no longer needed, its run has ended")
        elif ending == "stop":
            client.scope(run.run_id()).cancel()
        elif ending == "expiry":
            memory_server.advance(60)
        notice(client)
        assert str(errors.get(timeout=HANG_SECONDS)).startswith(reason)


@pytest.mark.parametrize("own_run", [True, False], ids=["the request's run", "the worker's run"])
def test_result_survives_finish_for_longer_than_the_lease(client, name, memory_server, own_run):
    @client.queue(name, lease="10m")
    def research(_):
        client.finish()
        for _ in range(3):
            memory_server.advance("4m")
        return "report"

    run = client.child() if own_run else client
    with serving(client), use(run):
        scope = client.scope(run.run_id())
        assert research(None) == "report"
        assert scope.status()["effective"] == "COMPLETED"


def test_finish_takes_effect_if_the_handler_then_fails(client, name):
    @client.queue(name)
    def research(_):
        client.finish()
        raise ConnectionError

    with serving(client), use(client.child()), pytest.raises(StoppedError):
        research(None)


def test_finish_is_left_to_the_next_attempt_if_the_worker_shuts_down(client, name, memory_server):
    leaving, finished = memory_server.client(run=name), threading.Event()

    @leaving.queue(name)
    async def research(_):
        await leaving.afinish()
        finished.set()
        await asyncio.Event().wait()

    with use(client.child()):
        job = client.queue(name, lambda _: "report").send(None)
    with serving(leaving, shutdown_timeout=0):
        assert finished.wait(BEFORE_EXPIRY_SECONDS)
    with serving(client):
        assert job.result(BEFORE_EXPIRY_SECONDS) == "report"


@pytest.mark.parametrize("stacked", [False, True])
def test_reservation_of_a_budget_call_ends_with_the_jobs_lease(client, name, memory_server, stacked):
    started, resume = threading.Event(), threading.Event()

    @client.budget(name, reserve=0.4, limit=0.5, cost=lambda _: 0.01, on_expiry="release")
    def pay(blocks):
        if blocks:
            started.set()
            resume.wait(HANG_SECONDS)

    step = client.once(pay) if stacked else pay
    step(False)  # a stack begins with one request once it knows the budget
    request = client.queue(name, lambda _: step(True) if runstate.context().attempt == 1 else pay(False), concurrency=2)
    with serving(client):
        job = request.send(None)
        assert started.wait(BEFORE_EXPIRY_SECONDS)
        memory_server.advance(60)
        job.result(BEFORE_EXPIRY_SECONDS)
        assert job.status().attempt == 2
        resume.set()
        budget = client.scope(client.run_id()).budget(name)
        eventually(
            lambda: budget.status()["spent"] == "0.03", within_seconds=BEFORE_EXPIRY_SECONDS, what="the late charge"
        )
