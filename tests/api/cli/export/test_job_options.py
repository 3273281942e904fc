"""A move keeps the options that a queue's workers have stored, and what identifies a batch."""

from tests.api.cli.export.test_jobs import locate
from tests.api.cli.export.test_jobs import move as move
from tests.api.support.server import served


@served
async def test_a_moved_queue_has_its_job_options(api, move):
    options = {"keyedBy": "INPUT", "partitioned": True, "ttlMs": 0, "perPartition": None}
    await api.call("PUT", f"/mailboxes/{(await locate(api))['mailboxId']}/job-options", options)
    await move(api)
    assert (await api.call("PUT", "/mailboxes/by-name/q", {}))["jobOptions"] == options


@served
async def test_a_moved_batch_is_found_again(api, move):
    async def open_batch():
        return await api.call("POST", "/scopes", {"parentId": (await locate(api))["scopeId"], "batch": "v1"})

    await api.call("POST", f"/scopes/{(await open_batch())['id']}/cancel", {})
    await move(api)
    assert (await open_batch())["effective"] == "CANCELLED"
