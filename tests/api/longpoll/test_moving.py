"""A long poll can leave a node without a leader, and keeps its position and its remaining timeout."""

import asyncio

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS
from runstate_api.longpoll import leader_watch
from tests.api.dispatch.test_operations import disconnect, eventually
from tests.api.support.mailbox import ME, WAIT_MS, Box, payloads
from tests.api.support.server import served, serving

REQUIRE_LEADER = {"X-Require-Leader": "true"}
KINDS = ["query", "parked", "queued", "queued with a TTL", "query by POST"]


@pytest.fixture(autouse=True)
def _frequent_checks(monkeypatch):
    monkeypatch.setattr(leader_watch, "CHECK_SECONDS", 0.001)


def claim(api, run, key, headers=None, **fields):
    body = {"key": "k", "scopeId": run, **ME, "waitMs": WAIT_MS, **fields}
    return asyncio.create_task(api.call("POST", "/claims", body, idempotency_key=key, headers=headers))


async def start_wait(box, kind, headers):
    if kind == "query":
        task_id = (await box.submit("job"))["taskId"]
        return asyncio.create_task(box.api.call("GET", f"/tasks/{task_id}?waitMs={WAIT_MS}", headers=headers))
    if kind == "query by POST":
        body = {"scopeIds": [box.run], "waitMs": WAIT_MS}
        return asyncio.create_task(box.api.call("POST", "/work/watch", body, headers=headers))
    if kind == "parked":
        return asyncio.create_task(box.receive(WAIT_MS, idempotency_key="wait", headers=headers))
    await claim(box.api, box.run, "owner")
    return claim(box.api, box.run, "wait", headers, **({} if kind == "queued" else {"ttlSeconds": 600}))


@pytest.mark.parametrize(("kind", "status"), list(zip(KINDS, [200, 204, None, 202, 200], strict=True)))
@served
async def test_poll_that_requires_a_leader_ends_without_one(api, kind, status):
    box = await Box.made(api)
    wait = await start_wait(box, kind, REQUIRE_LEADER)
    await eventually(lambda: box.parked == 1)
    await box.wait_for_round()
    assert not wait.done()
    api.replica.led = False
    reply = await wait
    assert (reply.code, reply.headers["Connection"], box.parked) == ("UNAVAILABLE", "close", 0)
    assert "has no leader" in reply.error["message"]
    assert reply.error.get("details", {}).get("timeoutResponse", {}).get("status") == status


@served
async def test_only_polls_with_the_header_end_even_if_they_arrive_during_the_outage(api):
    box = await Box.made(api)
    (plain,) = await box.park()
    await box.wait_for_round()
    api.replica.led = False
    ended = await box.receive(WAIT_MS, idempotency_key="wait", headers=REQUIRE_LEADER)
    assert "has no leader" in ended.error["message"]
    assert "details" not in ended.error  # the request was never authorized
    api.replica.led = True
    await box.send(1)
    assert payloads([await plain]) == [1]


@pytest.mark.parametrize(("kind", "status"), list(zip(KINDS, [200, 204, 409, 202, 200], strict=True)))
@served
async def test_header_shortens_a_poll(api, kind, status):
    wait = await start_wait(await Box.made(api), kind, {"X-Max-Wait-Ms": "5"})
    assert (await asyncio.wait_for(wait, BEFORE_EXPIRY_SECONDS)).status == status


@pytest.mark.parametrize("fault", ["no leader", "disconnect after the move"])
@served
async def test_waiter_keeps_its_position_on_another_node(api, fault, monkeypatch):
    monkeypatch.setattr("runstate_api.longpoll.in_flight.GRACE_SECONDS", 0.001)
    box = await Box.made(api)
    token = (await claim(api, box.run, "owner"))["token"]
    first = claim(api, box.run, "first", {**REQUIRE_LEADER, "Idempotency-Attempt": "1"})
    await eventually(lambda: box.parked == 1)
    second = claim(api, box.run, "second")
    await eventually(lambda: box.parked == 2)
    if fault == "no leader":
        api.replica.led = False
        await first
        api.replica.led = True
    async with serving(api.replica) as other:
        other.space = api.space
        other.key = api.key
        moved = claim(other, box.run, "first", {"Idempotency-Attempt": "2"})
        await eventually(lambda: len(other.server._registry) == 1)
        if not first.done():
            await disconnect(api, first)
        await eventually(lambda: box.parked == 1)
        await api.call("POST", "/claims/k/release", {"token": token})
        assert (await moved)["generation"] == 2
    second.cancel()


@pytest.mark.parametrize(
    ("headers", "remedy"),
    [
        ({"X-Max-Wait-Ms": "-1"}, "a whole number"),
        ({"X-Require-Leader": "yes"}, "true or false"),
        (REQUIRE_LEADER, "add an Idempotency-Key"),
    ],
)
@served
async def test_invalid_header_is_rejected(api, headers, remedy):
    reply = await (await Box.made(api)).receive(headers=headers)
    assert reply.code == "VALIDATION_FAILED"
    assert remedy in reply.error["message"]
