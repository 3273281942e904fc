"""Running and finished work while the cluster is away. Its lease clock stands still, so only the client's advances."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx2
import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate import ConfigError, LeaseLostError, Runstate, UnavailableError, step
from runstate._core.runtime.frame_leases import inherited_leases
from runstate._core.runtime.loop import private_loop, run_sync
from runstate._core.session import lease_renewer, retry
from runstate._core.session.cancellations import CancellationPoller
from runstate._core.transport import endpoints
from runstate._core.transport.http import HttpClient, NotSent
from runstate._core.work.job_context import confirm_attempt
from runstate.config import resolve_config
from runstate.durable.state.routines import RUNNING
from tests.sdk.durable.scene import Scene, until
from tests.sdk.support.settings import options
from tests.sdk.support.workers import serving


class Outage:
    """Refuses all connections between `begin` and `end`. `refused` has the path of each attempt."""

    def __init__(self, advance_client, advance_loop):
        self.is_on = False
        self.refused = []
        self._advances = advance_client, advance_loop

    def begin(self):
        self.is_on = True

    def wait_for(self, suffix):
        """Wait until the client tries to send a request whose path ends like this."""
        eventually(lambda: any(path.endswith(suffix) for path in self.refused), what=f"a request for {suffix}")

    def last(self, seconds):
        """Let time pass on the client, and wait until it has noticed."""
        for advance in self._advances:
            advance(seconds)
        asyncio.run_coroutine_threadsafe(asyncio.sleep(0.05), private_loop().loop).result(HANG_SECONDS)

    def end(self):
        self.is_on = False


@pytest.fixture
def outage(monkeypatch, advance_client, advance_loop):
    made = Outage(advance_client, advance_loop)
    send = HttpClient.send

    async def refusing(http, method, url, target, *rest, **more):
        if made.is_on:
            made.refused.append(target.partition("?")[0])
            raise NotSent("connection refused")
        return await send(http, method, url, target, *rest, **more)

    monkeypatch.setattr(HttpClient, "send", refusing)
    monkeypatch.setattr(endpoints, "BACKOFF_MAX_SECONDS", 0.02)
    monkeypatch.setattr(lease_renewer, "TICK_SECONDS", 0.02)
    monkeypatch.setattr(lease_renewer, "FINISH_PAUSES", (0.01, 0.01))
    monkeypatch.setattr(retry, "WAIT_PAUSES", (0.01, 0.01))
    yield made
    made.end()


@pytest.fixture
def make_client(shared_space, name):
    clients = []

    def make(**more):
        clients.append(Runstate(**options(shared_space, run=name, **more)))
        return clients[-1]

    yield make
    for client in clients:
        client.close()


class Work:
    """A function that returns when the test says so. `signals` has that of each run."""

    def __init__(self):
        self.signals = []
        self.may_end = threading.Event()

    def run(self, text):
        self.signals.append(runstate.context().signal)
        assert self.may_end.wait(HANG_SECONDS)
        return f"{text} {len(self.signals)}"

    def wait_until_started(self, count=1):
        eventually(lambda: len(self.signals) == count, what="the work to start")


@pytest.fixture
def work():
    made = Work()
    yield made
    made.may_end.set()


# ---------------------------------------------------------------------- late results


def test_result_of_a_job_is_recorded_after_its_lease_was_given_up(client, name, outage, work, caplog):
    job = client.queue(name, work.run).send("run")
    with serving(client):
        work.wait_until_started()
        outage.begin()
        work.may_end.set()
        outage.wait_for("/complete")
        outage.last(180)
        assert work.signals[0].wait(HANG_SECONDS)
        outage.end()
        assert job.result(HANG_SECONDS) == "run 1"
    assert "keeps trying to record the result" in caplog.text
    assert "GIL" not in caplog.text


def test_late_result_of_a_job_that_streams_follows_its_last_text(client, name, outage, work):
    def handle(text):
        with runstate.part("receipt") as write:
            write(work.run(text))

    job = client.queue(name, handle, durable=True, stream=True).send("run")
    with serving(client):
        work.wait_until_started()
        outage.begin()
        work.may_end.set()
        outage.wait_for("/steps")
        outage.last(180)
        assert work.signals[0].wait(HANG_SECONDS)
        outage.end()
        assert [piece.text for piece in job.stream()] == ["run 1"]


def test_result_of_a_once_call_is_recorded_after_its_caller_has_failed(client, outage, work):
    call = client.once(lambda text: work.run(text), name="report")
    with ThreadPoolExecutor() as pool:
        first = pool.submit(call, "run")
        work.wait_until_started()
        outage.begin()
        work.may_end.set()
        outage.wait_for("/once/complete")
        outage.last(180)
        assert isinstance(first.exception(HANG_SECONDS), LeaseLostError)
    outage.end()
    assert call("run") == "run 1"


@pytest.mark.parametrize("kind", ["meter", "budget", "slots", "stack", "claim"])
def test_last_charge_or_release_does_not_hold_up_a_job_until_its_signal(client, name, outage, work, kind):
    def metered(text):
        def provide(_):
            usage = {"prompt_tokens": 5, "completion_tokens": 5}
            return httpx2.Response(200, json={"text": work.run(text), "usage": usage})

        http = runstate.llm.Meter(name, rpm=100, runstate=client).client(transport=httpx2.MockTransport(provide))
        return http.post("http://provider.test/v1/chat/completions", json={"model": "gpt-4o"}).json()["text"]

    def claimed(text):
        with client.scope(client.run_id()).claim("report").acquire(lease_seconds=600):
            return work.run(text)

    budget = client.budget(name, reserve=1, limit=10)
    slots = client.slots(name, max=1, lease="10m")
    handlers = {"meter": metered, "budget": budget(work.run), "slots": slots(work.run), "claim": claimed}
    handler = handlers.get(kind) or budget(slots(work.run))
    job = client.queue(name, lambda text: handler(text)).send("run")
    with serving(client):
        work.wait_until_started()
        outage.begin()
        work.may_end.set()
        outage.wait_for(("/settle", "/release", "/calls/end"))
        outage.last(22)
        outage.wait_for("/complete")
        outage.last(180)
        outage.end()
        assert job.result(HANG_SECONDS) == "run 1"


def test_result_is_offered_for_ten_minutes(client, name, outage, caplog):
    client.mailboxes.ensure(name)
    queue = client.scopes.create().mailbox(name)
    queue.send(1)
    delivery = queue.receive()
    outage.begin()
    with ThreadPoolExecutor() as pool:
        completing = pool.submit(delivery.complete)
        outage.wait_for("/complete")
        outage.last(60)
        assert isinstance(completing.exception(HANG_SECONDS), LeaseLostError)
    outage.last(500)
    assert "so it may run again" not in caplog.text
    outage.last(101)
    eventually(lambda: "so it may run again" in caplog.text, what="the warning")


def test_steps_that_ended_before_the_signal_are_kept_and_a_later_one_is_not(client, name, outage):
    runs = []
    may_end = {key: threading.Event() for key in ("first", "second", "late")}
    returned = []

    @step
    def pay(key):
        runs.append(key)
        assert may_end[key].wait(HANG_SECONDS)
        returned.append(key)
        return "partial" if runstate.context().signal.is_set() else "whole"

    async def handle(_):
        signals.append(runstate.context().signal)
        return await asyncio.gather(*(asyncio.to_thread(pay, key) for key in may_end))

    signals = []
    job = client.queue(name, handle, durable=True, backoff=0).send(1)
    with serving(client):
        eventually(lambda: len(runs) == 3, what="the steps to start")
        outage.begin()
        may_end["first"].set()
        outage.wait_for("/steps")
        may_end["second"].set()  # its record waits behind the first
        eventually(lambda: len(writes_of(job)) == 2, what="the second record")
        outage.last(180)
        assert signals[0].wait(HANG_SECONDS)
        may_end["late"].set()
        eventually(lambda: "late" in returned, what="the last step to end")
        outage.end()
        assert job.result(HANG_SECONDS) == ["whole"] * 3
    assert sorted(runs) == ["first", "late", "late", "second"]


def writes_of(job):
    (execution,) = (each for each in RUNNING if each.task_id == job.id)
    return execution.store._writes


@pytest.mark.parametrize("kind", ["job", "once"])
def test_result_from_after_the_signal_is_not_recorded(client, memory_server, name, outage, work, kind):
    if kind == "job":
        call = client.queue(name, work.run, backoff=0)
    else:
        call = client.once(lambda text: work.run(text), name=name)
        client.queue(name, work.run)
    with serving(client), ThreadPoolExecutor() as pool:
        first = pool.submit(call, "run")
        work.wait_until_started()
        outage.begin()
        outage.last(180)
        assert work.signals[0].wait(HANG_SECONDS)
        outage.end()
        work.may_end.set()
        if kind == "once":
            assert isinstance(first.exception(HANG_SECONDS), LeaseLostError)
            memory_server.advance(121)
        assert call("run") == "run 2"


def test_completion_that_begins_after_the_signal_is_not_offered_late(client, memory_server, name, outage, caplog):
    client.mailboxes.ensure(name)
    queue = client.scopes.create().mailbox(name)
    queue.send(1)
    delivery = queue.receive()
    outage.begin()
    outage.last(180)
    assert delivery.signal.wait(HANG_SECONDS)
    with ThreadPoolExecutor() as pool:
        completing = pool.submit(delivery.complete)
        outage.wait_for("/complete")
        outage.last(60)
        assert isinstance(completing.exception(HANG_SECONDS), LeaseLostError)
    assert "keeps trying to record the result" not in caplog.text
    outage.end()
    memory_server.advance(121)
    assert eventually(queue.receive, what="the next delivery").attempt == 2


# ---------------------------------------------------------------------- grace


def test_job_with_grace_goes_on_and_its_next_call_waits_but_a_claim_is_given_up(make_client, name, outage, work):
    client = make_client(outage_grace="5m")
    ask = client.once(lambda text: text, name="ask")
    job = client.queue(name, lambda text: ask(work.run(text))).send("run")
    claim = client.scopes.create().claim("database").acquire()
    with serving(client):
        work.wait_until_started()
        outage.begin()
        work.may_end.set()
        outage.wait_for("/once/acquire")
        outage.last(180)
        assert claim.signal.wait(HANG_SECONDS)
        outage.end()
        assert job.result(HANG_SECONDS) == "run 1"


def test_job_in_its_grace_waits_for_the_cluster_to_confirm_its_attempt(make_client, name, outage, work, monkeypatch):
    def handle(text):
        work.run(text)
        run_sync(confirm_attempt())
        return text

    monkeypatch.setattr(lease_renewer.LeaseRenewer, "_start", lambda *_: None)  # so that only the job renews
    client = make_client(outage_grace="5m")
    job = client.queue(name, handle, attempts=1).send("run")
    with serving(client):
        work.wait_until_started()
        outage.begin()
        outage.last(60)
        work.may_end.set()
        outage.wait_for("/renew")
        outage.last(60)
        outage.end()
        assert job.result(HANG_SECONDS) == "run"


def test_timeout_that_the_program_chose_also_holds_for_work_with_grace(make_client, outage):
    client = make_client(outage_grace="5m", timeout=60)

    @client.once
    def report():
        outage.begin()
        with pytest.raises(UnavailableError):
            client.emit("progress")
        outage.end()

    with ThreadPoolExecutor() as pool:
        running = pool.submit(report)
        outage.wait_for("/events")
        outage.last(61)
        running.result(HANG_SECONDS)


PARTITIONED = {"partition": str, "per_partition": 1}


@pytest.mark.parametrize(
    ("verb", "of_client", "of_queue", "seconds"),
    [
        ("queue", None, {}, 0),
        ("queue", "2m", {}, 120),
        ("queue", "2m", {"outage_grace": 0}, 0),
        ("queue", "2m", PARTITIONED, 0),
        ("queue", None, {**PARTITIONED, "outage_grace": "1m"}, 60),
        ("queue", "2m", {"slots": "gpu"}, 0),
        ("agent", None, {}, 300),
        ("agent", None, PARTITIONED, 300),
        ("agent", 0, {}, 0),
        ("agent", "2m", {"outage_grace": "10m"}, 600),
        ("agent", None, {"slots": "gpu"}, 0),
    ],
)
def test_job_passes_its_grace_to_once_calls_but_not_to_slots(make_client, name, verb, of_client, of_queue, seconds):
    client = make_client(outage_grace=of_client)
    client.pools.ensure("gpu", capacity=1)

    @client.once
    @client.slots("browsers", max=1)
    def graces():
        return [lease.grace_seconds for lease in inherited_leases()]

    job = getattr(client, verb)(name, lambda _: graces(), **of_queue).send("acme")
    with serving(client):
        assert job.result(HANG_SECONDS) == [seconds, seconds, 0]


def test_consumer_of_the_handle_api_has_the_grace_of_its_client(make_client, name, outage):
    client = make_client(outage_grace="5m")
    client.mailboxes.ensure(name)
    queue = client.scopes.create().mailbox(name)
    ticket = queue.submit(1, key="renewed")
    queue.submit(2, key="not renewed")
    renewed = queue.receive()
    idle = queue.receive()
    with renewed:
        outage.begin()
        outage.last(180)
        assert idle.signal.wait(HANG_SECONDS)
        outage.end()
    assert ticket.status()["state"] == "SUCCEEDED"


def test_agent_repeats_no_model_call_that_runs_or_starts_during_an_outage(client, name, outage, caplog):
    scene = Scene(client, name)
    answered = threading.Event()
    provide = scene._provide

    async def slow(request):
        response = await provide(request)
        await until(answered.is_set)
        return response

    async def program():
        return [await scene.ask("draft"), await scene.ask("review")]

    scene.http = runstate.llm.Meter(name, rpm=100, runstate=client).async_client(transport=httpx2.MockTransport(slow))
    scene.start(program, agent=True, lease=None, attempts=1)
    with serving(client):
        eventually(lambda: scene.paid[0], what="the first call")
        outage.begin()
        outage.last(120)
        answered.set()
        outage.wait_for("/steps")
        outage.last(60)
        outage.end()
        assert scene.job.result(HANG_SECONDS) == ["draft-1", "review-2"]
    assert "was lost" not in caplog.text


def test_agent_that_was_replaced_in_its_grace_starts_no_model_call(
    client, shared_space, name, advance_client, monkeypatch
):
    scene = Scene(client, name)
    ended = threading.Event()

    async def program():
        await until(lambda: scene.again)
        try:
            await scene.ask("draft")
        finally:
            ended.set()

    monkeypatch.setattr(lease_renewer.LeaseRenewer, "_start", lambda *_: None)  # its routine renewals are cut off
    monkeypatch.setattr(CancellationPoller, "add", lambda *_: None)
    scene.start(program, agent=True, lease=None)
    with serving(client):
        eventually(lambda: RUNNING, what="the job to start")
        scene.job.cancel()
        advance_client(60)
        scene.again = True
        assert ended.wait(HANG_SECONDS)
    assert scene.paid == [0, 0]


def test_invalid_grace_is_refused(client, monkeypatch):
    with pytest.raises(ConfigError, match="outage_grace: must be at most 10 minutes, not '1h'"):
        client.agent("long", outage_grace="1h")
    with pytest.raises(ConfigError, match="omit outage_grace= or slots="):
        client.queue("exclusive", slots="gpu", outage_grace="1m")
    monkeypatch.setenv("RUNSTATE_OUTAGE_GRACE", "5m")
    assert resolve_config(api_key="k", space_id="s").outage_grace == 300
    monkeypatch.setenv("RUNSTATE_OUTAGE_GRACE", "soon")
    with pytest.raises(ConfigError, match="RUNSTATE_OUTAGE_GRACE: 'soon' is not a duration"):
        resolve_config(api_key="k", space_id="s")
