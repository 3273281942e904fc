"""The options of a queue that a worker declares, but that only producers can apply."""

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate import NonRetryableError, TaskFailedError
from runstate.verbs.queues.options import OPTIONS
from tests.sdk.support.workers import serving


def user(login):
    return login["user"]


DECLARED = {"key": user, "label": user, "ttl": 0, "partition": user, "per_partition": 1}
LOGINS = [{"user": name, "password": "hunter2"} for name in ("ann", "bob")]


@pytest.mark.parametrize("missing", OPTIONS)
def test_worker_warns_once_of_each_option_that_a_producer_omits(client, name, caplog, missing):
    client.queue(name, len, **DECLARED)
    omitted = {missing, "per_partition"} if missing == "partition" else {missing}
    producer = client.queue(name, **{option: value for option, value in DECLARED.items() if option not in omitted})
    with serving(client):
        assert [producer(login) for login in LOGINS] == [2, 2]
    (warning,) = caplog.messages
    assert f"was sent without {missing}=" in warning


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
