"""The SDK numbers the attempts of a key, so that the cluster can reject those that it has abandoned."""

import asyncio

import pytest
from aiohttp import web

from runstate import AsyncRunstate, RunstateError
from runstate._core.runtime.loop import run_async
from runstate._core.transport import writes
from runstate._core.work import deliveries
from tests.sdk.core.transport.test_coalescing import serving

STATUSES = {"UNAVAILABLE": 503, "RATE_LIMITED": 429, "RESOURCE_EXHAUSTED": 507}


def attempts(work, *responses):
    """Run `work(space)` against a node that sends these error codes, or 204 for None, and then only 204s."""
    received, left = [], list(responses)

    async def respond(request):
        received.append((request.path.rpartition("/")[2], int(request.headers["Idempotency-Attempt"])))
        if not left or (code := left.pop(0)) is None:
            return web.Response(status=204)
        error = {"error": {"code": code, "message": code}}
        return web.json_response(error, status=STATUSES.get(code, 409), headers={"Retry-After-Ms": "1"})

    async def main():
        async with serving(respond) as url, AsyncRunstate(api_key="k", space_id="s", endpoints=[url]) as client:
            await run_async(work(client._space, received))

    asyncio.run(main())
    return received


def rejected_with(code):
    async def work(space, received):
        with pytest.raises(RunstateError) as caught:
            await space.request("POST", "/claims", {})
        assert caught.value.code == code

    return work


@pytest.mark.parametrize("local", ["RATE_LIMITED", "RESOURCE_EXHAUSTED"])
def test_a_local_rejection_is_final_only_without_an_attempt_in_doubt(local):
    assert attempts(rejected_with(local), local) == [("claims", 1)]
    received = attempts(rejected_with("CLAIM_HELD"), "UNAVAILABLE", local, "CLAIM_HELD")
    assert received == [("claims", 1), ("claims", 2), ("claims", 3)]


def test_a_resent_key_keeps_its_number_after_a_definite_rejection():
    async def work(space, received):
        await space.request_with_backoff("POST", "/tasks", {})

    assert [number for _, number in attempts(work, "BACKLOG_FULL", "UNAVAILABLE", "BACKLOG_FULL")] == [1, 1, 2, 2]


def test_an_empty_receive_is_withdrawn_if_an_earlier_attempt_may_still_deliver():
    async def work(space, received):
        for _ in range(2):
            assert await deliveries.receive(deliveries.Source(space, "run", "queue", False, 30, 0, False)) is None
        while len(received) < 4:
            await asyncio.sleep(0.001)

    assert attempts(work, None, "UNAVAILABLE") == [("recv", 1), ("recv", 1), ("recv", 2), ("withdraw", 1)]


def test_a_key_in_doubt_is_dropped_after_the_retention_period(monkeypatch):
    keys = writes.IdempotencyKeys()
    keys.note_unanswered("old")
    monkeypatch.setattr(writes, "RETENTION_SECONDS", 0)
    keys.note_unanswered("new")
    assert (keys.attempt("old"), keys.attempt("new")) == (1, 2)
