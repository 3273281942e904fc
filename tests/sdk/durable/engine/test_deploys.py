"""A waiting job resumes after its code has changed, or says what differs."""

import asyncio
import time
from decimal import Decimal

import pytest

import runstate
from runstate import ConfigError, TaskFailedError, step
from runstate.durable.history.divergence import NO_MODEL_CALL
from runstate.durable.state import identity
from tests.sdk.durable.scene import PATIENT, STUCK, opening, wait_for
from tests.sdk.durable.test_steps import finish, pause

pytestmark = pytest.mark.usefixtures("replay_clock", "short_stall")

POSTPONED_SECONDS = 600


@pytest.fixture(autouse=True)
def _long_postponement(monkeypatch):
    monkeypatch.setattr(identity, "LATER_VERSION_SECONDS", POSTPONED_SECONDS)
    monkeypatch.setattr(identity, "LATER_VERSION_SECONDS_MAX", POSTPONED_SECONDS)
    monkeypatch.setattr(identity, "_next_delays", {})


class Shop:
    """A refund whose first step has another wording in each version of its code."""

    def __init__(self, client, name, blocking):
        self.client, self.name, self.blocking, self.effects = client, name, blocking, []
        self.act = step(lambda text: self.effects.append(text), name="act")

    def deploy(self, wording, **options):
        def refund(order):
            self.act(f"ask{wording()} {order}")
            runstate.receive("ok")
            self.act(f"pay {order}")

        async def in_a_thread(order):
            await asyncio.to_thread(refund, order)

        options = {"durable": True, "backoff": 0, **PATIENT, "replay_timeout": 0.2, **options}
        self.queue = self.client.queue(self.name, refund if self.blocking else in_a_thread, **options)

    def park(self, order):
        pause(self.client, job := self.queue.send(order))
        return job

    def approve(self, job):
        job.send("ok", True)
        return finish(self.client, job)


@pytest.fixture(params=["blocking", "async"])
def shop(request, client, name):
    return Shop(client, name, request.param == "blocking")


def test_one_handler_serves_the_jobs_of_each_version(shop, caplog):
    shop.deploy(lambda: 1)
    old = shop.park("old")
    shop.deploy(runstate.job_version, version=2)
    new = shop.park("new")
    shop.deploy(runstate.job_version, version=3)
    shop.approve(old), shop.approve(new)
    assert (shop.effects, caplog.text) == (["ask1 old", "ask2 new", "pay old", "pay new"], "")


def test_a_later_version_rescues_the_jobs_from_both_sides_of_a_forgotten_one(shop, caplog):
    shop.deploy(lambda: 1)
    old = shop.park("old")
    shop.deploy(lambda: 3)
    new = shop.park("new")
    with pytest.raises(TaskFailedError, match=r"restore it and retry the job.* With RUNSTATE_BUILD"):
        shop.approve(old)
    shop.deploy(runstate.job_version, version=3)
    finish(shop.client, old.retry()), shop.approve(new)
    assert shop.effects == ["ask1 old", "ask3 new", "pay old", "pay new"]
    assert f"job {new.id} has diverged under version 2, and tries version 3" in caplog.text
    assert new.status().attempt == 1


def test_a_job_that_fits_no_version_fails_under_its_own_and_a_retry_tries_them_again(shop):
    shop.deploy(lambda: 2)
    job = shop.park("17")
    shop.deploy(lambda: -runstate.job_version(), version=2)
    with pytest.raises(TaskFailedError, match=r"job_version\(\) <= 1`"):
        shop.approve(job)
    shop.deploy(runstate.job_version, version=2)
    finish(shop.client, job.retry())
    assert shop.effects == ["ask2 17", "pay 17"]


def test_the_delay_of_a_later_version_doubles_and_is_the_longest_for_jobs_beyond_the_limit(monkeypatch):
    monkeypatch.setattr(identity, "LATER_VERSION_SECONDS", 100)
    monkeypatch.setattr(identity, "POSTPONED_JOBS_MAX", 2)
    assert [identity.back_off(job) for job in "aaaabcb"] == [100, 200, 400, 600, 100, 600, 200]


def test_a_worker_postpones_a_job_of_a_later_version_for_free(client, name, memory_server, caplog):
    def before(order: int) -> int:  # which cannot decode the new input
        return order

    def after(order: str) -> int:
        runstate.receive("ok")
        return runstate.job_version()

    client.setup(budgets={name: {"limit": "5"}})
    options = {"durable": True, "attempts": 1, "budget": {"name": name, "reserve": "0.25"}, **PATIENT}
    pause(client, job := client.queue(name, after, version=2, **options).send("order-17"))
    job.send("ok", True)
    client.queue(name, before, **options)
    for _ in range(2):
        pause(client, job)
        memory_server.advance(POSTPONED_SECONDS)
        wait_for(lambda: job.status().state == "waiting")
    assert caplog.text.count(f"job {job.id} has run under version 2, so it waits for a worker") == 1
    client.queue(name, after, version=2, **options)
    assert finish(client, job) == 2
    budget = client.scopes.create().budget(name).status()
    assert (Decimal(budget["spent"]), Decimal(budget["reserved"])) == (Decimal("0.25"), 0)


def test_an_old_job_waits_for_the_worker_whose_new_call_it_has_made(client, name, memory_server):
    effects = []
    act = step(effects.append, name="act")

    def deploy(version):
        def handle(notifies):
            runstate.receive("first")
            if notifies and version == 2:  # which is safe without a branch, because it follows the wait
                act("notify")
            return runstate.receive("second")

        return client.queue(name, handle, durable=True, version=version, attempts=1, **PATIENT)

    jobs = [deploy(1).send(notifies) for notifies in (True, False)]
    for version, topic in ((1, "first"), (2, "second")):
        deploy(version)
        for job in jobs:
            pause(client, job)
        for job in jobs:
            job.send(topic, True)
    deploy(1)
    assert finish(client, jobs[1]) is True
    pause(client, jobs[0])
    deploy(2)
    memory_server.advance(POSTPONED_SECONDS)
    assert (finish(client, jobs[0]), effects) == (True, ["notify"])


def test_a_job_does_not_try_every_number_between_two_dates(client, name, monkeypatch):
    monkeypatch.setattr(identity, "CONSECUTIVE_TRIALS_MAX", 2)
    shop, tried = Shop(client, name, blocking=True), []
    shop.deploy(lambda: 20270105, version=20261230)
    job = shop.park("17")
    shop.deploy(lambda: tried.append(runstate.job_version()) or tried[-1], version=20270105)
    shop.approve(job)
    assert tried == [20261230, 20261231, 20261232, 20270105]


def test_a_version_needs_a_durable_queue(client, name):
    with pytest.raises(ConfigError, match="only a durable job has a version"):
        runstate.job_version()
    with pytest.raises(ConfigError, match="version: has no effect without durable=True"):
        client.queue(name, version=2)
    with pytest.raises(ConfigError, match="version: must be a whole number, 1 or more, not '2'"):
        client.queue(name, durable=True, version="2")


# ---------------------------------------------------------------------- model calls

TICKET = opening("draft", "ticket")


def offering(*names):
    return [{"type": "function", "function": {"name": each}} for each in names]


def deploy_between(scene, before, after):
    """Return the outcome of a job that makes one model call, with these changes to its request, and then waits."""

    async def program():
        request = {"path": "/v1/chat/completions", "model": "gpt-4o", "messages": TICKET}
        request |= after if scene.again else before
        response = await scene.http.post(f"http://provider.test{request.pop('path')}", json=request)
        await scene.act(response.json()["choices"][0]["message"]["content"])
        await runstate.areceive("ok")
        return "done"

    result = scene.restart(program, approve=True)
    assert (scene.paid, scene.effects) == ([1, 0], ["draft-1", "|"])
    return result


@pytest.mark.parametrize(
    ("before", "after"),
    [({"tools": offering("mail", "faq")}, {"tools": offering("mail")}), ({}, {"path": "/gateway/chat/completions"})],
    ids=["unused tool", "path"],
)
def test_a_harmless_change_needs_no_version(scene, before, after):
    assert deploy_between(scene, before, after) == "done"


def test_a_fallback_replays_although_the_date_has_changed(scene):
    async def program():
        try:
            reply = await scene.ask(f"first {scene.today}", down=True)
        except Exception:
            reply = await scene.ask(f"second {scene.today}")
        await runstate.areceive("ok")
        return reply

    assert (scene.restart(program, approve=True), scene.paid) == ("second-1", [1, 0])


def chat(changed):
    return [*TICKET, *({"role": "assistant", "content": str(at == changed)} for at in range(2, 10))]


@pytest.mark.parametrize(
    ("before", "after", "cause"),
    [
        ({}, {"messages": opening("draft", "Ticket")}, "differs in: message 1 (user)."),
        ({"messages": chat(0)}, {"messages": chat(9)}, "differs in: message 9 (assistant)."),
        ({"messages": chat(0)}, {"messages": chat(5)}, "differs in: messages."),
        ({}, {"stream": True}, "differs in: streaming."),
        ({}, {"response_format": {"type": "json_object"}}, "differs in: output schema."),
        ({"tools": offering("search")}, {"tools": offering("write")}, "lacks the tools search."),
        ({}, {"path": "/v1/messages"}, "It now calls another API."),
    ],
    ids=["first message", "last message", "middle message", "streaming", "schema", "tools", "API"],
)
def test_a_divergence_names_what_differs_in_a_request(scene, before, after, cause):
    assert cause in deploy_between(scene, before, after)


# ---------------------------------------------------------------------- steps


@step
async def ask(order, total_due):
    pass


@step
async def audit_log():
    pass


async def ask_and_wait(total_due=40.25):
    await ask("order-17", total_due)
    await runstate.areceive("ok")


@pytest.mark.parametrize(
    ("after", "cause"),
    [
        (lambda: ask_and_wait(400.75), "The call that came instead differs in: total_due."),
        (audit_log, "It came to step 'audit_log' instead."),
        (lambda: runstate.areceive("ok"), "It came to the wait for 'ok' instead."),
        (lambda: asyncio.sleep(0), "It returned instead."),
    ],
    ids=["argument", "inserted step", "skipped step", "early return"],
)
def test_a_certain_divergence_names_its_cause_without_waiting_for_the_timeout(scene, after, cause):
    result = scene.restart(lambda: after() if scene.again else ask_and_wait(), approve=True, replay_timeout="1h")
    assert f"did not repeat step 'ask' (record 1), and the wait for 'ok' (record 3) comes after it. {cause}" in result
    assert "40.25" not in result


def test_a_slow_branch_gets_the_whole_timeout(scene):
    async def slow():
        await asyncio.sleep(0.3 * scene.again)
        await scene.act("slow")

    async def program():
        branch = asyncio.ensure_future(slow())
        await asyncio.sleep(0.01)
        await scene.act("own")
        await branch
        return await runstate.areceive("ok")

    assert (scene.restart(program, approve=True), scene.effects) == (True, ["slow", "own", "|"])


def test_a_divergence_names_a_blocked_event_loop(scene):
    blocking = step(time.time, name="clock")

    async def sibling():
        await asyncio.sleep(0.01 * scene.again)
        await scene.act("sibling")

    async def program():
        branch = asyncio.ensure_future(sibling())
        if scene.again:
            blocking()
        await branch
        await runstate.areceive("ok")

    result = scene.restart(program, approve=True, **STUCK)
    assert "It came to step 'clock' instead. The waiting call is synchronous, so it blocks" in result
    assert f"raise replay_timeout=. {NO_MODEL_CALL}" in result
