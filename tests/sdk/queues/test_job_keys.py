"""Which sends share a job: `send(key=)`, the sends to an agent, and the senders that repeat themselves."""

import threading
from collections import Counter
from contextlib import suppress
from uuid import UUID

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate import ConfigError, ConflictError, NonRetryableError, RetryLater, TaskFailedError, use
from runstate._core.transport.retrying import Transport
from tests.sdk.durable.history.old_histories import OldHistory
from tests.sdk.durable.scene import PATIENT, Scene
from tests.sdk.support.workers import serving


@pytest.fixture
def worked():
    return []


@pytest.fixture
def agent(client, name, worked):
    """An agent that returns how many jobs have run, and fails for "bad"."""

    def work(text):
        if text == "bad":
            raise NonRetryableError("no such order")
        worked.append(text)
        return len(worked)

    return client.agent(f"{name}-agent", work, concurrency=1, **PATIENT)


def answer(queue, input, **options):
    return queue.send(input, **options).result(HANG_SECONDS)


# ---------------------------------------------------------------------- producers


def test_each_send_call_and_input_of_a_gather_is_a_new_job(client, agent):
    with serving(client):
        assert [answer(agent, "yes"), agent("yes"), *sorted(agent.gather(["yes", "yes"]))] == [1, 2, 3, 4]


def test_visitors_with_one_prompt_get_their_own_questions(client, name):
    assistant = client.agent(name, lambda prompt: f"statement of {runstate.ask('Which account?')}", **PATIENT)
    jobs = {visitor: assistant.send("Show my statement") for visitor in ("acme", "globex")}
    with serving(client):
        for visitor, job in jobs.items():
            (question,) = eventually(job.questions, what="the question")
            question.answer(visitor)
        assert [job.result(HANG_SECONDS) for job in jobs.values()] == ["statement of acme", "statement of globex"]


@pytest.mark.parametrize(
    ("verb", "options"),
    [("queue", {}), ("queue", {"durable": True}), ("agent", {"key": str}), ("agent", {"ttl": "1h"})],
)
def test_a_queue_and_an_agent_with_key_or_ttl_share_equal_inputs(client, name, worked, verb, options):
    queue = getattr(client, verb)(name, worked.append, **options)
    with serving(client):
        assert [answer(queue, "a"), answer(queue, "a"), *queue.gather(["b", "b"])] == [None] * 4
    assert worked == ["a", "b"]


@pytest.mark.parametrize(("verb", "options"), [("queue", {}), ("queue", {"key": str}), ("agent", {})])
def test_one_key_is_one_job_with_one_input(client, name, verb, options):
    queue = getattr(client, verb)(name, len, **options)
    first = queue.send("yes", key=17)
    assert queue.send("yes", key=UUID(int=17)).id != first.id
    with serving(client):
        first.result(HANG_SECONDS)
    assert queue.send("yes", key="17").id == first.id
    with pytest.raises(ConflictError, match="has another input"):
        queue.send("no", key=17)


@pytest.mark.parametrize("key", ["", "k" * 256, True, 1.5])
def test_an_invalid_key_is_refused(agent, key):
    with pytest.raises(ConfigError, match="key: must"):
        agent.send("yes", key=key)


@pytest.mark.parametrize("verb", ["queue", "agent"])
def test_a_key_with_another_input_fails_its_sender_at_once(client, name, agent, verb):
    agent.send("yes", key="m1")
    sender = getattr(client, verb)(name, lambda text: agent.send(text, key="m1").id, backoff=0)
    with serving(client), pytest.raises(TaskFailedError, match="has another input") as failure:
        answer(sender, "no")
    assert failure.value.attempts == 1


# ---------------------------------------------------------------------- runs with a key


def request(client, queue, *inputs):
    """Send the inputs one after another, as one arrival of a request."""
    with use(client.child("request", key="r1")):
        return [answer(queue, each) for each in inputs]


def test_a_repeated_request_gets_its_unfinished_or_failed_job(client, agent):
    def send(text):
        with use(client.child("request", key="r1")):
            return agent.send(text)

    assert send("yes").id == send("yes").id
    failed = send("bad")
    with serving(client), pytest.raises(TaskFailedError):
        failed.result(HANG_SECONDS)
    assert send("bad").id == failed.id


def test_an_answered_input_is_new_in_its_block_and_needs_a_key_in_another(client, agent):
    with serving(client):
        assert request(client, agent, "yes", "yes", "yes") == [1, 2, 3]
        with pytest.raises(ConflictError, match="Pass key= to `send`"):
            request(client, agent, "yes")
        with use(client.child("request", key="r1")):
            assert answer(agent, "yes", key="m4") == 4


def test_an_ended_request_returns_its_jobs_in_their_order(client, agent):
    with serving(client):
        assert request(client, agent, "yes", "yes") == [1, 2]
    client.child("request", key="r1").finish()
    assert request(client, agent, "yes", "yes", "yes") == [1, 2, 2]


def test_a_resent_submission_whose_job_has_succeeded_is_no_conflict(client, agent, monkeypatch):
    send = Transport.request

    async def send_twice(self, method, path, *arguments, **options):
        if method == "POST" and path.endswith("/tasks"):
            while (await send(self, method, path, *arguments, **options)).body["state"] != "SUCCEEDED":
                pass
        return await send(self, method, path, *arguments, **options)

    monkeypatch.setattr(Transport, "request", send_twice)
    with serving(client):
        assert request(client, agent, "yes") == [1]


# ---------------------------------------------------------------------- senders that run again


def failing_once(agent, error):
    """Return a function that sends one input twice, and raises at its first start."""
    starts = Counter()

    def send_twice(text):
        answers = [agent(text), agent(text)]
        starts[text] += 1
        if starts[text] == 1:
            raise error
        return answers

    return send_twice


@pytest.mark.parametrize("error", [ConnectionError(), RetryLater(0), NonRetryableError("the disk is full")])
@pytest.mark.parametrize("where", ["queue", "agent", "step", "once in a queue", "once in an agent"])
def test_a_job_that_runs_again_finds_its_jobs(client, name, agent, worked, where, error):
    send_twice = failing_once(agent, error)
    if where == "step":
        send_twice = runstate.step(send_twice, name=name, attempts=2, backoff=0)
    elif where.startswith("once"):
        send_twice = client.once(send_twice, name=name)
    define = client.queue if where.endswith("queue") else client.agent
    job = define(name, lambda text: send_twice(text), backoff=0).send("tides")
    with serving(client):
        if isinstance(error, NonRetryableError):
            with pytest.raises(TaskFailedError):
                job.result(HANG_SECONDS)
            job.retry()
        assert job.result(HANG_SECONDS) == [1, 2]
    assert worked == ["tides"] * 2


@pytest.mark.parametrize("verb", ["queue", "agent"])
def test_two_senders_in_a_run_with_a_key_share_no_job(client, name, agent, verb):
    sender = getattr(client, verb)(name, lambda _: agent("run the tests"))
    with serving(client):
        assert request(client, sender, "a", "b") == [1, 2]


def test_a_once_function_finds_its_jobs_until_it_has_a_result(client, name, agent):
    shared = client.once(failing_once(agent, ConnectionError()), name=name)
    with serving(client):
        with suppress(ConnectionError):
            shared("tides")
        assert shared("tides") == [1, 2]
        shared.forget("tides")
        assert shared("tides") == [3, 4]


def test_a_lead_finds_its_job_after_a_wait(client, name, agent, worked):
    @runstate.step
    def delegate(text):
        job = agent.send(text)
        runstate.receive("go on")
        return job.result()

    job = client.agent(name, lambda text: [agent(text), delegate(text)], **PATIENT).send("tides")
    with serving(client):
        eventually(lambda: job.status().state == "delayed", what="the wait")
        job.send("go on", True)
        assert job.result(HANG_SECONDS) == [1, 2]
    assert worked == ["tides"] * 2


def test_a_job_of_an_earlier_format_keeps_keying_by_input(client, name, agent, worked):
    scene = Scene(client, name)
    shared = client.once(agent.acall, name=name)

    async def lead():
        await runstate.areceive("go on")
        return [await agent.acall("tides"), await shared("tides"), *await agent.agather(["waves", "waves"])]

    scene.start(lead)
    history = OldHistory(scene, 4)
    history.wait("go on")
    history.store()
    client.queue(agent.name).send("tides")  # under the key that the earlier worker has used
    scene.job.send("go on", True)
    assert scene.finish() == [1, 1, 2, 2]
    assert worked == ["tides", "waves"]


def test_a_handler_of_consume_can_send_gather_and_sleep(client, name, agent):
    """Its task has no `originId`."""

    def handle(text, _):
        stop.set()
        client.sleep("nap", 0)
        answers.extend([agent(text), *agent.gather([text], name="more")])

    answers = []
    stop = threading.Event()
    client.mailboxes.ensure(name, max_attempts=1)
    mailbox = client.scope(client.run_id()).mailbox(name)
    mailbox.submit("yes", key="1")
    with serving(client):
        mailbox.consume(handle, stop_event=stop)
    assert answers == [1, 2]
