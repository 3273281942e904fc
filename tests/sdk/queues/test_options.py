"""The options of a queue that travel with each job, and producers that define the queue without them."""

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate import ConflictError, NonRetryableError, TaskFailedError
from tests.sdk.support.workers import serving


def user(login):
    return login["user"]


DECLARED = {"key": user, "label": user, "ttl": 0, "partition": user, "per_partition": 1}
LOGINS = [{"user": name, "password": "hunter2"} for name in ("ann", "bob")]


def start_once(client, queue):
    """Let a worker store its options."""
    with serving(client):
        queue.send(LOGINS[1]).result(HANG_SECONDS)


@pytest.mark.parametrize("verb", ["queue", "agent"])
def test_an_unknown_option_is_refused(client, name, verb):
    with pytest.raises(TypeError, match=r"unexpected keyword argument 'atempts'\. Did you mean 'attempts'\?"):
        getattr(client, verb)(name, atempts=2)


def test_worker_warns_once_if_a_producer_omits_the_label(client, name, caplog):
    client.queue(name, len, label=user)
    with serving(client):
        assert [client.queue(name)(login) for login in LOGINS] == [2, 2]
    (warning,) = caplog.messages
    assert "was sent without label=" in warning


def test_a_producer_gets_the_ttl_and_the_partition_limit_of_the_workers(client, name):
    start_once(client, client.queue(name, len, ttl=0, partition=user, per_partition=1))
    producer = client.queue(name, partition=user)
    with serving(client):
        first = producer.send(LOGINS[0])
        first.result(HANG_SECONDS)
    second = producer.send(LOGINS[0])
    assert second.id != first.id
    assert client.scope(client.run_id()).task(second.id).status()["perPartition"] == 1


@pytest.mark.parametrize(
    ("verb", "options", "producer_verb", "remedy"),
    [
        ("queue", {"key": user}, "queue", "pass their `key`"),
        ("queue", {"partition": user}, "queue", "pass their `partition`"),
        ("agent", {}, "queue", "define it with `agent`"),
        ("agent", {"ttl": "1h"}, "agent", "pass their `ttl`"),
    ],
)
def test_a_producer_that_differs_from_the_workers_is_refused(client, name, verb, options, producer_verb, remedy):
    producer = getattr(client, producer_verb)(name)
    producer.failed()  # it knows the queue from before the first worker
    start_once(client, getattr(client, verb)(name, len, **options))
    with pytest.raises(ConflictError, match=remedy):
        producer.send(LOGINS[1])
    with pytest.raises(ConflictError, match=remedy):
        producer.gather(LOGINS)
    if "partition" in options:
        with pytest.raises(ConflictError, match=remedy):
            producer.schedule("nightly", every="10m")
    else:
        producer.send(LOGINS[0], key="request-17")


def test_a_job_that_sends_as_a_different_producer_fails_at_once(client, name):
    start_once(client, client.agent(f"{name} agents", len))
    sender = client.queue(name, lambda login: client.queue(f"{name} agents").send(login).id, backoff=0)
    with serving(client), pytest.raises(TaskFailedError, match="define it with `agent`") as failure:
        sender(LOGINS[0])
    assert failure.value.attempts == 1


def test_an_edited_definition_sends_before_its_worker_has_started(client, name):
    start_once(client, client.queue(name, len, **DECLARED))
    edited = client.queue(name, len)
    job = edited.send(LOGINS[0])
    with serving(client):
        job.result(HANG_SECONDS)
    assert client.queue(name).send(LOGINS[0]).id == job.id


def test_worker_is_quiet_if_producers_declare_its_options(client, name, caplog, memory_server):
    queue = client.queue(name, len, **DECLARED)
    queue.schedule("nightly", every="10m")
    fired = client.events(types="timer.fired")
    memory_server.advance("10m")
    with serving(client):
        queue(LOGINS[0])
        queue.gather(LOGINS)
        queue.gather(LOGINS, name="named")
        queue.job(next(fired).data["taskId"]).result(HANG_SECONDS)
    queue.unschedule("nightly")
    assert not caplog.messages


def test_worker_with_a_label_logs_no_preview_of_the_input(fresh, caplog):
    def refuse(login):
        raise NonRetryableError("locked")

    fresh.queue("logins", refuse, label=user)
    with serving(fresh), pytest.raises(TaskFailedError):
        fresh.queue("logins")(LOGINS[0])
    assert "locked" in caplog.text
    assert "hunter2" not in caplog.text


def test_handler_without_attempts_declares_none(client, name):
    client.setup(queues={name: {"attempts": 3}})
    queue = client.queue(name, len)
    with serving(client):
        assert queue("page") == 4
