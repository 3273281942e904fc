"""The log records of failed attempts, as error trackers read them."""

import asyncio

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate import TaskFailedError, use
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
