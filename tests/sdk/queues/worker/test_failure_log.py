"""The log records of failed attempts, as error trackers read them."""

import asyncio
import re

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate import TaskFailedError, sleep, step, use
from runstate.runs import timing
from tests.sdk.support.workers import serving


def lookup(key):
    return {}[key]


async def hang(key):
    await asyncio.Event().wait()


@pytest.mark.parametrize(("handler", "error"), [(lookup, KeyError), (hang, TimeoutError)])
def test_only_the_final_failure_is_an_error(client, name, caplog, handler, error):
    queue = client.queue(name, handler, attempts=2, backoff=0, timeout="200ms" if handler is hang else None)
    request = client.child(key="request", tags={"customer": "acme"})
    with use(request):
        job = queue.send("missing")
    with serving(client), pytest.raises(TaskFailedError):
        job.result(HANG_SECONDS)
    assert [(each.levelname, each.runstate_attempt) for each in caplog.records] == [("WARNING", 1), ("ERROR", 2)]
    last = caplog.records[-1]
    assert isinstance(last.exc_info[1], error)
    assert (last.runstate_job_id, last.runstate_queue) == (job.id, name)
    assert (last.runstate_run_id, last.runstate_tags) == (request.run_id(), {"customer": "acme"})


def shown_functions(client, name, handler, caplog):
    """Return the functions in the stored traceback of a job, and those in the log."""
    job = client.queue(name, handler, durable=True, attempts=1).send("missing")
    with serving(client), pytest.raises(TaskFailedError) as caught:
        job.result(HANG_SECONDS)
    return [re.findall(r"line \d+, in (\w+)", text) for text in (caught.value.traceback, caplog.text)]


def test_a_traceback_has_only_the_users_frames_also_in_causes_and_groups(client, name, caplog):
    def handle(key):
        errors = []
        for call in (step(lookup), sleep):
            try:
                call(key)
            except Exception as error:
                errors.append(error)
        raise ExceptionGroup("both failed", errors)

    stored, logged = shown_functions(client, name, handle, caplog)
    assert stored == logged == ["handle", "lookup", "handle", "handle"]


def test_an_internal_fault_keeps_the_frames_of_the_sdk(client, name, caplog, monkeypatch):
    def handle(key):
        sleep(key, 0)

    monkeypatch.setattr(timing, "_sleep", None)
    stored, logged = shown_functions(client, name, handle, caplog)
    assert stored[-2:] == logged[-2:] == ["handle", "sleep"]
