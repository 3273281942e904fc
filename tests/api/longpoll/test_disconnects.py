"""No message is lost or wrongly delivered when a waiting client disconnects, the leader fails or the node stops."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import aiohttp
import pytest

from runstate_api.longpoll.waiter_groups import Waiter, WaiterGroup
from runstate_api.longpoll.watchers import EndReason
from runstate_statemachine.core.declarations import Offer
from runstate_statemachine.schema.log_entry import decode_operation
from tests.api.dispatch.test_operations import disconnect, eventually, held_for
from tests.api.support.mailbox import WAIT_MS, Box, payloads, settled
from tests.api.support.server import Api, served

pytestmark = pytest.mark.slow


@served
async def test_disconnected_waiter_receives_nothing(api: Api) -> None:
    box = await Box.made(api)
    first, second = await box.park(2)
    first.cancel()
    await eventually(lambda: box.parked == 1)
    await box.send(1)
    assert payloads([await second]) == [1]
    assert box.written() == 1


@served
async def test_client_that_disconnects_during_an_election_receives_nothing(api: Api) -> None:
    box = await Box.made(api)
    api.replica.led = False
    early = asyncio.create_task(box.receive(WAIT_MS))
    await eventually(lambda: api.replica._led._waiters)
    early.cancel()
    (connection,) = [one for one in api.server._http if not one.idle]
    await eventually(lambda: connection.lost)
    assert box.send_elsewhere(1) == 201
    api.replica.led = True
    await settled(api)
    assert (box.written(), api.server.handler.in_flight) == (0, 0)
    assert payloads([await box.receive()]) == [1]


@served
async def test_wakeup_passes_on_when_the_woken_client_disconnects(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    box = await Box.made(api)
    first, second = await box.park(2)
    real = WaiterGroup._wake

    def goes(crowd: WaiterGroup, place: Waiter, offer: Offer, share: int) -> None:
        real(crowd, place, offer, share)
        monkeypatch.undo()
        assert place.poll is not None
        place.poll.end(EndReason.GONE)  # woken, but not yet running

    monkeypatch.setattr(WaiterGroup, "_wake", goes)
    await box.send(1)
    assert payloads([await second]) == [1]
    with pytest.raises(aiohttp.ServerDisconnectedError):
        await first
    assert box.written() == 1


@pytest.mark.parametrize(("wait_ms", "payload"), [(0, b"1"), (WAIT_MS, b"1"), (0, b"1e999")])
@served
async def test_delivery_to_a_disconnected_client_is_rolled_back(api: Api, wait_ms: int, payload: bytes) -> None:
    box = await Box.made(api, maxAttempts=1)
    answer = api.replica.hold_outcomes("messages.receive")
    if not wait_ms:
        await box.send(payload)
    (first,) = [asyncio.create_task(box.receive(wait_ms))]
    if wait_ms:
        await eventually(lambda: box.parked == 1)
        await box.send(payload)
    await eventually(lambda: box.written() == 1)
    (connection,) = [one for one in api.server._http if not one.idle]
    (second,) = await box.park()
    first.cancel()
    await eventually(lambda: connection.lost)
    answer.set()
    reply = await second
    assert (reply["message"]["payload"], reply["message"]["attempt"]) == (json.loads(payload), 1), (
        "as if it had never been delivered"
    )
    assert box.written("messages.take-back") == 1
    await api.call("POST", f"/messages/{reply['message']['id']}/complete", {"token": reply["token"]})


@served
async def test_delivery_is_rolled_back_on_a_disconnect_in_the_same_iteration(api: Api) -> None:
    """The loop closes the transport immediately, but reports it only in its next iteration."""
    box = await Box.made(api, maxAttempts=1)
    await box.send(1)
    real = api.replica.propose

    async def last(operation: bytes, **options: Any) -> Any:
        outcome = await real(operation, **options)
        if decode_operation(operation).name == "messages.receive":
            api.replica.propose = real  # type: ignore[method-assign]
            (connection,) = [one for one in api.server._http if not one.idle]
            connection.transport.close()
        return outcome

    api.replica.propose = last  # type: ignore[method-assign]
    with pytest.raises(aiohttp.ServerDisconnectedError):
        await box.receive()
    assert (await box.receive())["message"]["attempt"] == 1


@served
async def test_rolled_back_task_releases_its_resources(api: Api) -> None:
    pool = (await api.call("POST", "/permits", {"name": "pool", "units": 1}))["id"]
    budget = {"name": "money", "currency": "USD", "scale": 2, "limitMinor": "10"}
    money = (await api.call("POST", "/budgets", budget))["id"]
    box = await Box.made(api)
    needs = {"pools": [{"name": "pool", "units": 1}], "budgets": [{"name": "money", "reserveMinor": "10"}]}
    await box.submit("t", requirements=needs)
    taken = api.replica.hold_outcomes("tasks.admit")
    admission = asyncio.create_task(box.admit())
    await eventually(lambda: box.written("tasks.admit") == 1)
    assert (await api.call("GET", f"/budgets/{money}"))["availableMinor"] == "0"
    await disconnect(api, admission)
    taken.set()
    await eventually(lambda: box.written("messages.take-back") == 1)
    assert (await api.call("GET", f"/budgets/{money}"))["availableMinor"] == "10"
    assert (await api.call("GET", f"/permits/{pool}"))["unitsAvailable"] == 1
    again = await box.admit()
    assert (again["taskKey"], again["attempt"]) == ("t", 1)


@served
async def test_delivery_with_an_idempotency_key_is_not_rolled_back(api: Api) -> None:
    box = await Box.made(api)
    (first,) = await box.park(idempotency_key="i")
    real = api.replica.propose

    async def slow(operation: bytes, **options: Any) -> Any:
        outcome = await real(operation, **options)
        if decode_operation(operation).name == "messages.receive":
            await disconnect(api, first)
        return outcome

    api.replica.propose = slow  # type: ignore[method-assign]
    await box.send(1)
    await eventually(lambda: box.parked == 0 and box.written() == 1)
    again = await box.receive(WAIT_MS, idempotency_key="i")
    assert (again["message"]["payload"], again.headers["Idempotency-Replayed"]) == (1, "true")
    assert box.written("messages.take-back") == 0


@served
async def test_draining_node_ends_waits_early(api: Api) -> None:
    box = await Box.made(api)
    parked = await box.park(3)
    api.server._registry.drain()
    assert {reply.status for reply in await asyncio.gather(*parked)} == {204}
    assert (await box.receive(WAIT_MS)).status == 204
    await box.send(1)
    assert payloads([await box.receive(WAIT_MS)]) == [1]


@served
async def test_retry_replays_the_same_delivery(api: Api) -> None:
    box = await Box.made(api)
    (first,) = await box.park(idempotency_key="i")
    repeat = asyncio.create_task(box.receive(WAIT_MS, idempotency_key="i"))
    await eventually(lambda: api.server.handler.in_flight == 2)
    await box.send(1)
    one, other = await asyncio.gather(first, repeat)
    assert (one.content, one.headers["X-Raft-Index"]) == (other.content, other.headers["X-Raft-Index"])
    assert other.headers["Idempotency-Replayed"] == "true"
    index = api.replica.machine.index
    late = await box.receive(WAIT_MS, idempotency_key="i")
    assert (late.content, api.replica.machine.index) == (one.content, index)
    conflict = await box.receive(WAIT_MS + 1, idempotency_key="i")
    assert conflict.code == "IDEMPOTENCY_CONFLICT"
    assert box.written() == 1


@served
async def test_reconnecting_waiter_keeps_its_position(api: Api) -> None:
    box = await Box.made(api)
    (first,) = await box.park(idempotency_key="i")
    (second,) = await box.park()
    await disconnect(api, first)
    again = asyncio.create_task(box.receive(WAIT_MS, idempotency_key="i"))
    await eventually(lambda: api.server.handler.in_flight == 3)
    await box.send(1)
    assert payloads([await again]) == [1]
    await box.send(2)
    assert payloads([await second]) == [2]


@served
async def test_keyed_waiter_receives_nothing_while_disconnected(api: Api) -> None:
    box = await Box.made(api)
    (first,) = await box.park(idempotency_key="i")
    first.cancel()
    (poll,) = api.server._registry._polls
    await eventually(lambda: not poll._presence.connected)
    await box.send(1)
    await settled(api)
    assert (box.written(), box.parked) == (0, 0)
    assert payloads([await box.receive(idempotency_key="i")]) == [1]


@served
async def test_wait_survives_a_leader_change_and_a_snapshot_install(api: Api) -> None:
    box = await Box.made(api)
    parked = await box.park(2)
    api.replica.led = False
    await settled(api)
    assert box.parked == 2
    api.replica.led = True
    await box.send(1)
    assert payloads([await parked[0]]) == [1]
    subscribers, api.replica._subscribers = api.replica._subscribers, []
    await box.send(2)  # in an entry that this node never applies
    api.replica._subscribers = subscribers
    await settled(api)
    assert not parked[1].done()
    for jumped in api.replica._jumped:
        jumped(api.replica.machine.index)
    assert payloads([await parked[1]]) == [2]


@served
async def test_woken_waiter_without_a_leader_gets_503_and_passes_the_wakeup_on(api: Api) -> None:
    box = await Box.made(api)
    first, second = await box.park(2)
    real = api.replica.propose

    async def lost(operation: bytes, **options: Any) -> Any:
        if decode_operation(operation).name == "messages.receive":
            api.replica.propose = real  # type: ignore[method-assign]
            api.replica.led = False
        return await real(operation, **options)

    api.replica.propose = lost  # type: ignore[method-assign]
    with held_for(pytest.MonkeyPatch(), 0.3):
        await box.send(1)
        reply = await first
        api.replica.led = True
        assert (reply.status, reply.code) == (503, "UNAVAILABLE")
        assert "nothing was changed" in reply.error["message"]
    assert payloads([await second]) == [1], "the wakeup passed to the next waiter"


@served
async def test_unknown_outcome_is_503_only_with_an_idempotency_key(api: Api) -> None:
    box = await Box.made(api)
    (first,) = await box.park()
    (keyed,) = await box.park(idempotency_key="i")
    with held_for(pytest.MonkeyPatch(), 0.05):
        await box.send_all([1])
        assert payloads([await first]) == [1]
        (bare,) = await box.park()
        await box.wait_for_round()
        real = api.replica.propose

        async def losing(operation: bytes, **options: Any) -> Any:
            api.replica.losing = decode_operation(operation).name == "messages.receive"
            return await real(operation, **options)

        api.replica.propose = losing  # type: ignore[method-assign]
        await box.send_all([2, 3])
        assert (await keyed).status == 503
        with pytest.raises(aiohttp.ServerDisconnectedError):
            await bare
    api.replica.propose, api.replica.losing = real, False  # type: ignore[method-assign]
    assert payloads([await box.receive(WAIT_MS, idempotency_key="i")]) == [2]
