"""Admission control: who starts first on an overloaded node, and who is shed."""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest

from runstate_api.dispatch.admission_control import RETRY_SECONDS_MAX, SPREAD_MAX, STARTS_MAX, WORK_PENDING_MAX, Lane
from runstate_statemachine.schema.log_entry import decode_operation
from tests.api.dispatch.test_batch import CLAIM, acquire, batch
from tests.api.dispatch.test_operations import eventually
from tests.api.support.mailbox import Box
from tests.api.support.server import served
from tests.cluster_simulation.harness.virtual_loop import VirtualLoop

IMPATIENT = {"X-Max-Queue-Ms": "10"}


@asynccontextmanager
async def saturated(api):
    """Fill the lane of new work with operations whose outcomes arrive when the block ends."""
    released = api.replica.hold_outcomes("scopes.create")
    before = len(api.replica.entries)
    filling = asyncio.create_task(batch(api, *[{"method": "POST", "path": "/scopes", "body": {}}] * WORK_PENDING_MAX))
    await eventually(lambda: len(api.replica.entries) > before)
    try:
        yield
    finally:
        released.set()
        assert (await filling).status == 200


def queued(api):
    return api.server.handler._admission.lanes["work"].queued


def claim(api, run, key, **options):
    return api.call("POST", "/claims", {**CLAIM, "key": key, "scopeId": run}, **options)


def claimed_keys(api):
    operations = [decode_operation(data) for entry in api.replica.entries for data in entry]
    return [json.loads(bytes(one.arguments))["key"] for one in operations if one.name == "claims.acquire"]


@served
async def test_overloaded_node_sheds_new_work_but_renews_and_releases(api, caplog):
    run = await api.run()
    token = {"token": (await claim(api, run, "held"))["token"]}
    async with saturated(api):
        shed = await claim(api, run, "new", headers=IMPATIENT, idempotency_key="k")
        assert (shed.status, shed.code, shed.headers["Retry-After"]) == (429, "SERVICE_RATE_LIMITED", "1")
        assert (await api.call("POST", "/claims/held/renew", token, headers=IMPATIENT)).status == 200
        assert (await api.call("POST", "/claims/held/release", token, headers=IMPATIENT)).status == 200
        assert (await api.operate("GET", "/spaces", headers=IMPATIENT)).status == 200
    assert claimed_keys(api) == ["held"]
    assert f"shedding requests of {api.space}" in caplog.text
    assert (await claim(api, run, "new", headers=IMPATIENT, idempotency_key="k")).status == 201
    assert b"\nrunstate_requests_shed_total 1.0\n" in (await api.request("GET", "/metrics")).content


@served
async def test_streamed_text_is_shed_while_other_work_still_waits(api):
    run = await api.run()
    write = {"messageId": "msg_1", "token": "t", "stream": {"first": 1}}
    async with saturated(api):
        waiting = asyncio.create_task(claim(api, run, "new"))
        assert (await api.call("POST", "/streams/append", {"writes": [write]})).code == "SERVICE_RATE_LIMITED"
    assert (await waiting).status == 201


@served
async def test_batch_is_shed_item_by_item(api):
    run = await api.run()
    token = {"token": (await claim(api, run, "held"))["token"]}
    async with saturated(api):
        release = {"method": "POST", "path": "/claims/held/release", "body": token}
        results = (await batch(api, acquire(run, "new"), release, headers=IMPATIENT))["results"]
    assert [(result["status"], "retryAfter" in result) for result in results] == [(429, True), (200, False)]


@served
async def test_polls_and_clients_without_a_queue_limit_wait_for_their_turn(api):
    box = await Box.made(api)
    async with saturated(api):
        waiting = asyncio.gather(
            claim(api, box.run, "patient"),
            box.receive(50, headers=IMPATIENT),
            api.call("GET", "/watch?waitSeconds=0", headers=IMPATIENT),
        )
        await eventually(lambda: queued(api) == 3)
        assert (await claim(api, box.run, "new", headers=IMPATIENT)).status == 429
        assert b'\nrunstate_requests_queued{priority="work"} 3.0\n' in (await api.request("GET", "/metrics")).content
    assert [reply.status for reply in await waiting] == [201, 204, 200]


@served
async def test_spaces_take_turns_and_then_their_clients(api):
    run, other = await api.run(), await api.make_space()
    path, key = f"/v1/spaces/{other}", await api.make_key(space=other)
    body = {**CLAIM, "scopeId": (await api.request("PUT", f"{path}/runs/run", {}, key=key))["id"]}
    async with saturated(api):
        names = ["busy:1", "busy:2", "same-batch:1"]  # a batch has one client, so that it keeps its order
        waiting = [asyncio.create_task(batch(api, *[acquire(run, name, idempotencyKey=name) for name in names]))]
        await eventually(lambda: queued(api) == 3)
        waiting.append(asyncio.create_task(claim(api, run, "quiet:1", idempotency_key="quiet:1")))
        await eventually(lambda: queued(api) == 4)
        waiting.append(asyncio.create_task(api.request("POST", f"{path}/claims", {**body, "key": "other"}, key=key)))
        await eventually(lambda: queued(api) == 5)
    await asyncio.gather(*waiting)
    assert claimed_keys(api) == ["busy:1", "other", "quiet:1", "busy:2", "same-batch:1"]


@served
async def test_queued_work_of_a_disconnected_client_is_dropped(api):
    run = await api.run()
    async with saturated(api):
        abandoned = asyncio.create_task(claim(api, run, "abandoned"))
        await eventually(lambda: queued(api) == 1)
        connections = api.server._http.limiter.count
        abandoned.cancel()
        await eventually(lambda: api.server._http.limiter.count < connections)
    await claim(api, run, "next")
    assert claimed_keys(api) == ["next"]


@served
async def test_node_without_a_leader_sheds_nothing(api):
    run = await api.run()
    async with saturated(api):
        waiting = asyncio.create_task(claim(api, run, "new", headers={"X-Max-Queue-Ms": "100"}))
        await eventually(lambda: queued(api) == 1)
        api.replica.led = False
        await eventually(lambda: queued(api) == 0)
        api.replica.led = True
        assert (await waiting).status == 201


@served
async def test_invalid_queue_limit_is_rejected(api):
    reply = await api.call("GET", "/claims", headers={"X-Max-Queue-Ms": "1.5s"})
    assert (reply.status, reply.error["message"]) == (400, "X-Max-Queue-Ms: must be a whole number of milliseconds")


def test_only_a_few_requests_start_in_each_iteration():
    async def scenario():
        lane, started = Lane(1_000, lambda: True), []

        async def request(number):
            if lane.try_start() or await lane.wait("space", "client", None):
                started.append(number)

        requests, counts = asyncio.gather(*map(request, range(3 * STARTS_MAX))), [0]
        while not requests.done():
            await asyncio.sleep(0)
            counts.append(len(started))
        assert sorted(set(counts)) == [0, STARTS_MAX, 2 * STARTS_MAX, 3 * STARTS_MAX]
        assert started == sorted(started)

    VirtualLoop().run(scenario())


def test_retries_are_spread_by_the_rate_and_the_age_of_the_backlog():
    async def scenario():
        lane, waits = Lane(1, lambda: True), {}

        async def request(number):  # 100 per second
            assert await lane.wait("space", "client", None)
            with lane:
                await asyncio.sleep(0.01)
            if number in (99, 999):
                waits[number] = [lane.plan_retry(f"space {number}") for _ in range(300)]

        await asyncio.gather(*map(request, range(1_000)))
        assert [waits[99][0], waits[99][-1]] == pytest.approx([0.01, 3.0], rel=0.05)
        assert [waits[999][0], waits[999][-1]] == pytest.approx([0.01 * SPREAD_MAX, RETRY_SECONDS_MAX], rel=0.05)

    VirtualLoop().run(scenario())


def test_patient_request_outlasts_a_burst_but_not_a_lasting_overload():
    loop = VirtualLoop()

    async def scenario():
        lane = Lane(0, lambda: True)

        async def seconds_until_shed(delay_seconds):
            await asyncio.sleep(delay_seconds)
            began = loop.now
            assert not await lane.wait("space", "client", began + 8)
            return loop.now - began

        assert await asyncio.gather(*map(seconds_until_shed, (0, 7, 9))) == pytest.approx([8, 8, 2])

    loop.run(scenario())
