"""`queue.job(id, within=run)` reaches only the jobs of that run and its descendants."""

import asyncio
import inspect
import pickle  # noqa: TID251  users hand jobs to other processes
import re

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate import ConfigError, Job, NotFoundError, TaskFailedError, use
from runstate._core.transport.retrying import Transport
from tests.sdk.support.workers import serving

MISSING = "tsk_" + "f" * 20
METHODS = [name for name in dir(Job) if not name.startswith("_")]


@pytest.fixture
def queue(client, name):
    return client.queue(name)


@pytest.fixture
def requests(monkeypatch):
    """The method and the path in the space of each request."""
    seen = []
    request = Transport.request

    async def record(self, method, path, *arguments, **options):
        seen.append(f"{method} {re.sub('^/v1/spaces/[^/]*', '', path)}")
        return await request(self, method, path, *arguments, **options)

    monkeypatch.setattr(Transport, "request", record)
    return seen


def send(queue, run):
    with use(run):
        return queue.send("ticket")


def is_found(queue, job, within):
    try:
        return queue.job(job.id, within=within).status().id == job.id
    except NotFoundError:
        return False


def call(job, method):
    """Call any method with a value for each required argument, and start to consume what it returns."""
    function = getattr(job, method)
    required = [each for each in inspect.signature(function).parameters.values() if each.default is each.empty]
    numbers = {each.name: 1 for each in required if each.name == "from_step"}
    returned = function(*["text" for each in required if each.name not in numbers], **numbers)

    async def consume():
        await (returned if inspect.isawaitable(returned) else anext(returned))

    if inspect.isawaitable(returned) or hasattr(returned, "__anext__"):
        asyncio.run(consume())
    elif hasattr(returned, "__next__"):
        next(returned)


@pytest.mark.parametrize("method", METHODS)
def test_every_method_treats_a_foreign_job_as_missing_and_only_reads_its_place(client, queue, requests, method):
    def refusal(id):
        job = queue.job(id, within=client.child(key="acme"))
        with pytest.raises(NotFoundError) as caught:
            call(job, method)
        error = caught.value
        return job.id == id, repr(vars(error)).replace(id, "ID"), error.__cause__, error.__context__

    foreign = send(queue, client.child(key="globex"))
    first_id = foreign.id
    foreign.cancel()
    foreign.retry()
    requests.clear()
    assert refusal(first_id) == refusal(foreign.id) == refusal(MISSING) == refusal("../a b")
    assert [each for each in requests if not re.fullmatch("GET /(tasks|scopes)/[^/]+", each)] == []


def test_sse_is_the_same_for_a_foreign_and_a_missing_job(client, queue):
    foreign = send(queue, client.child(key="globex"))
    jobs = [queue.job(id, within=client.child(key="acme")) for id in (foreign.id, MISSING)]
    bodies = [b"".join(runstate.sse(job)) for job in jobs]
    assert bodies[0] == bodies[1]
    assert b"not_found" in bodies[0]


def test_job_is_found_from_its_run_and_each_ancestor_but_from_no_other_run(client, queue, name, requests):
    def acme(**options):
        return client.child(key="acme", **options)

    chat = acme(tags={"plan": "pro"}).child(key="chat")
    turn = chat.child("turn")
    job = send(queue, turn)
    above = [turn, client.run(id=chat.run_id()), acme().child(key="chat"), acme(tags={"plan": "pro"}), client.run(name)]
    assert [is_found(queue, job, run) for run in above] == [True] * 5
    others = [
        turn.child(),
        chat.child("turn"),
        client.child(key="chat"),
        acme(tags={"plan": "free"}),
        client.run(f"{name} 2").child(key="acme"),
        client.run(id="scp_0"),
    ]
    requests.clear()
    assert [is_found(queue, job, run) for run in others] == [False] * 6
    assert {each.split()[0] for each in requests} == {"GET"}
    with pytest.raises(NotFoundError, match="not to 'other'"):
        client.queue("other").job(job.id, within=turn).status()


def test_ended_run_keeps_its_jobs_under_its_key_but_not_under_its_name(client, queue, name):
    keyed = client.child(key="acme")
    named = client.run(f"{name} 2")
    jobs = [send(queue, keyed), send(queue, named)]
    keyed.finish()
    named.finish()
    assert is_found(queue, jobs[0], client.child(key="acme"))
    assert [is_found(queue, jobs[1], run) for run in (named, client.run(f"{name} 2"))] == [True, False]
    keyed.purge()
    with pytest.raises(runstate.StoppedError):
        send(queue, client.child(key="acme"))
    assert not is_found(queue, jobs[0], client.child(key="acme"))


def test_run_that_has_a_name_only_as_its_label_is_not_the_run_of_that_name(client, queue, name):
    job = send(queue, client.run(id=client.scopes.create(name=f"{name} 2").id))
    assert not is_found(queue, job, client.run(f"{name} 2"))


def test_handle_checks_once_and_follows_retries(client, queue, requests):
    sent = send(queue, client.child(key="acme").child(key="chat"))
    first_id = sent.id
    queue.job(first_id).status()  # caches the queue's name
    job = queue.job(first_id, within=client.child(key="acme"))
    requests.clear()
    job.status()
    job.status()
    assert [each.split("/")[1] for each in requests] == ["tasks", "scopes", "scopes", "tasks"]
    sent.cancel()
    sent.retry()
    assert queue.job(first_id, within=client.child(key="acme")).status().id == sent.id != first_id


def test_pickled_handle_keeps_its_run(client, queue):
    job = queue.job(send(queue, client.child(key="globex")).id, within=client.child(key="acme"))
    with pytest.raises(NotFoundError):
        pickle.loads(pickle.dumps(job)).status()


def test_questions_omit_those_of_a_sub_agent_in_another_run_also_through_the_handles_given_out(client, name):
    member = client.agent(f"{name} member", lambda text: runstate.ask(text))

    @client.agent(name)
    def lead(_):
        member.send("own")
        with use(client.run(name).child(key="shared")):
            member.send("shared")
        runstate.ask("lead")

    def asked(job):
        return {question.data: question for question in job.questions()}

    sent = send(lead, client.child(key="acme"))
    with serving(client):
        eventually(lambda: len(sent.questions()) == 3, what="all jobs have asked")
    job = lead.job(sent.id, within=client.child(key="acme"))
    assert set(asked(job)) == set(asked(asked(job)["lead"].job)) == {"lead", "own"}
    job.cancel()
    with pytest.raises(TaskFailedError) as caught:
        job.result(HANG_SECONDS)
    assert set(asked(caught.value.job)) == {"own"}


def test_anything_but_a_client_of_the_same_space_is_refused(client, queue):
    for within in (None, client.run_id(), client.scope(client.run_id())):
        with pytest.raises(ConfigError, match="within: expected a client"):
            queue.job(MISSING, within=within)
    with pytest.raises(ConfigError, match="another space"):
        queue.job(MISSING, within=client.with_space("spc_other"))


def test_use_limits_a_handle_unless_within_or_a_handler_decides(client, name, queue):
    acme = client.child(key="acme")
    own = send(queue, acme)
    foreign = send(queue, client.child(key="globex"))
    reader = client.queue(f"{name}-reader", lambda id: queue.job(id).status().id)
    with serving(client), use(acme):
        assert queue.job(own.id).status().id == own.id
        with pytest.raises(NotFoundError, match="defaults to the run of `use`"):
            queue.job(foreign.id).status()
        assert is_found(queue, foreign, client.run(name))
        assert reader.send(foreign.id).result(HANG_SECONDS) == foreign.id
    assert queue.job(foreign.id).status().id == foreign.id
