"""A move keeps the options that a queue's workers have stored."""

from tests.api.cli.export.test_jobs import locate
from tests.api.cli.export.test_jobs import move as move
from tests.api.support.server import served


@served
async def test_a_moved_queue_has_its_job_options(api, move):
    options = {"keyedBy": "INPUT", "partitioned": True, "ttlMs": 0, "perPartition": None}
    await api.call("PUT", f"/mailboxes/{(await locate(api))['mailboxId']}/job-options", options)
    await move(api)
    assert (await api.call("PUT", "/mailboxes/by-name/q", {}))["jobOptions"] == options
