"""Routine renewals, routine queries and the checks of parked requests wait for a shared round. Nothing else does."""

import asyncio

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate_api.core import shared_rounds
from runstate_api.core.shared_rounds import ROUND_SECONDS, SharedRounds
from runstate_statemachine.core.declarations import OPERATIONS
from tests.api.dispatch.test_batch import CLAIM, acquire, batch
from tests.api.dispatch.test_operations import eventually
from tests.api.support.mailbox import Box, payloads
from tests.api.support.server import served
from tests.cluster_simulation.harness.virtual_loop import VirtualLoop


@pytest.fixture
def waiting(monkeypatch):
    """Let only a caller in a hurry start a round. Returns the callbacks that have joined one."""
    joined, call_next = [], SharedRounds.call_next
    monkeypatch.setattr(shared_rounds, "ROUND_SECONDS", 1e9)

    def record(self, callback):
        self._last_at = 0.0
        joined.append(callback)
        call_next(self, callback)

    monkeypatch.setattr(SharedRounds, "call_next", record)
    return joined


async def renewal(api, run, key, seconds=30):
    held = await api.call("POST", "/claims", {**CLAIM, "key": key, "scopeId": run, "leaseSeconds": seconds})
    return {"method": "POST", "path": f"/claims/{key}/renew", "body": {"token": held["token"]}}


def send(api, item):
    return asyncio.create_task(api.call(item["method"], item["path"], item["body"]))


def test_first_round_starts_at_once_and_the_next_after_a_pause():
    loop = VirtualLoop()

    async def scenario():
        rounds, began, times = SharedRounds(), loop.now, []
        for _ in range(3):
            rounds.call_next(lambda: times.append(loop.now - began))
            await asyncio.sleep(ROUND_SECONDS / 10)
        await asyncio.sleep(1)
        assert times == pytest.approx([0, ROUND_SECONDS, ROUND_SECONDS], abs=0.001)

    loop.run(scenario())


@pytest.mark.parametrize("seconds", [12, 300], ids=["about to expire", "just granted"])
@served
async def test_routine_renewals_wait_until_another_cannot(api, waiting, seconds):
    run = await api.run()
    routine = [await renewal(api, run, f"k{number}") for number in range(3)]
    pressing = await renewal(api, run, "pressing", seconds)
    api.replica.clocks.advance(10_000)
    before = len(api.replica.entries)
    replies = asyncio.gather(send(api, routine[0]), batch(api, *routine[1:]))
    await eventually(lambda: len(waiting) == 3)
    assert (await send(api, pressing)).status == 200
    assert [reply.status for reply in await replies] == [200, 200]
    assert [len(entry) for entry in api.replica.entries[before:]] == [4]


@served
async def test_routine_renewal_does_not_delay_a_batch(api, waiting):
    run = await api.run()
    routine, pressing = await renewal(api, run, "routine"), await renewal(api, run, "pressing", 12)
    api.replica.clocks.advance(10_000)
    async with asyncio.timeout(HANG_SECONDS):
        assert [one["status"] for one in (await batch(api, pressing, routine))["results"]] == [200, 200]
        assert [one["status"] for one in (await batch(api, routine, acquire(run, "new")))["results"]] == [200, 201]


@served
async def test_checks_for_cancellations_wait_for_a_round(api, waiting):
    run = await api.run()
    pressing = await renewal(api, run, "pressing", 300)
    check = {"method": "POST", "path": "/messages/cancellations", "body": {"messageIds": ["msg_1"]}}
    checks = [send(api, check) for _ in range(3)]
    await eventually(lambda: len(waiting) == 3)
    assert not any(one.done() for one in checks)
    await send(api, pressing)
    assert [reply["messages"] for reply in await asyncio.gather(*checks)] == [[]] * 3


def test_every_renewal_declares_its_lease():
    assert {name for name, one in OPERATIONS.items() if one.renews} == {n for n in OPERATIONS if n.endswith(".renew")}


@served
async def test_parked_request_gets_work_before_its_check_but_no_204(api, waiting):
    box = await Box.made(api)
    reads = api.replica.reads
    (parked,) = await box.park()
    await box.send("work")
    assert (payloads([await parked]), api.replica.reads) == (["work"], reads)
    assert ((await box.receive(10)).status, api.replica.reads) == (204, reads + 1)


@served
async def test_unchecked_request_gets_no_work_without_permission(api, waiting):
    box = await Box.made(api)
    (first,) = await box.park()
    (forbidden,) = await box.park(key=await api.make_key("read"))
    await box.send_all([1, 2])
    assert (payloads([await first]), (await forbidden).code) == ([1], "FORBIDDEN")
    assert payloads([await box.receive()]) == [2]


@served
async def test_parked_request_does_not_fail_on_stale_state(api, waiting, monkeypatch):
    box, read = await Box.made(api), api.replica.read
    offer = api.replica.machine.offer

    async def catch_up(deadline):
        monkeypatch.setattr(api.replica.machine, "offer", offer)
        return await read(deadline)

    def stale(name, request, space, actor):
        return offer(name, request, "spc_not-applied-yet", actor)

    monkeypatch.setattr(api.replica.machine, "offer", stale)
    monkeypatch.setattr(api.replica, "read", catch_up)
    assert (await box.receive(10)).status == 204
