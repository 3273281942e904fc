"""The write path: idempotency, unknown outcomes, lookups and wait queues."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import aiohttp
import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS
from runstate_statemachine.schema.log_entry import decode_operation
from tests.api.support.server import Api, Reply, served

CLAIM = {"key": "k", "holder": "h", "holderSession": "s"}


@contextmanager
def held_for(monkeypatch: pytest.MonkeyPatch, seconds: float) -> Iterator[None]:
    """Make requests wait `seconds` for a leader instead of 8 s."""
    with monkeypatch.context() as patch:
        patch.setattr("runstate_api.handler.LEADER_WAIT_SECONDS", seconds)
        patch.setattr("runstate_api.dispatch.proposals.LEADER_WAIT_SECONDS", seconds)
        yield


async def eventually(true: Any) -> None:
    async with asyncio.timeout(BEFORE_EXPIRY_SECONDS):
        while not true():
            await asyncio.sleep(0.001)


async def disconnect(api: Api, request: asyncio.Task[Reply]) -> None:
    """Cancel a request in flight, and wait until the server has noticed."""
    connections = list(api.server._http)
    request.cancel()
    await eventually(lambda: any(one.lost for one in connections))


@served
async def test_log_entry_has_the_arguments_deadline_and_idempotency_key(api: Api) -> None:
    run = await api.run()
    api.replica.clocks.lease_ms = 5_000
    await api.call("POST", "/claims/a%2Fb/release", {"token": "t", "observation": {"n": 1.0}}, idempotency_key="i")
    (command,) = map(decode_operation, api.replica.entries[-1])
    assert (command.name, command.space, len(command.actor)) == ("claims.release", api.space, 32)
    assert command.arguments == b'{"key":"a/b","token":"t","observation":{"n":1.0}}'
    assert command.deadline_ms == 15_000
    assert command.idempotency is not None
    assert (command.idempotency[0], len(command.idempotency[1])) == ("i", 16)
    assert run


@served
async def test_proposes_again_when_its_lease_time_was_stale(api: Api) -> None:
    api.replica.machine.lease_now_ms = 60_000
    run = await api.run()
    assert [decode_operation(data).deadline_ms for data in api.replica.entries[-1]] == [70_000]
    real, stale = api.replica.propose, api.replica.machine.lease_now_ms

    async def behind(operation: bytes, **options: Any) -> Any:
        api.replica.machine.lease_now_ms = stale + 60_000  # what a node learns while it catches up
        api.replica.propose = real  # type: ignore[method-assign]
        return await real(operation, **options)

    api.replica.propose = behind  # type: ignore[method-assign]
    granted = await api.call("POST", "/claims", {**CLAIM, "scopeId": run}, idempotency_key="i")
    assert granted["generation"] == 1
    expired, fresh = (decode_operation(entry[0]).deadline_ms for entry in api.replica.entries[-2:])
    assert (expired, fresh) == (70_000, 130_000)


@served
async def test_renewals_precede_other_operations_in_an_entry(api: Api) -> None:
    run = await api.run()
    claim = await api.call("POST", "/claims", {**CLAIM, "key": "first", "scopeId": run})
    operations_ = [
        {"method": "POST", "path": "/claims", "body": {**CLAIM, "scopeId": run}},
        {"method": "POST", "path": "/claims/first/renew", "body": {"token": claim["token"]}},
    ]
    await api.call("POST", "/batch", {"operations": operations_})
    assert [decode_operation(data).name for data in api.replica.entries[-1]] == ["claims.renew", "claims.acquire"]


# ---------------------------------------------------------------------- idempotency


@served
async def test_retry_replays_the_first_response(api: Api) -> None:
    run = await api.run()
    body = {**CLAIM, "scopeId": run}
    first = await api.call("POST", "/claims", body, idempotency_key="i")
    again = await api.call("POST", "/claims", body, idempotency_key="i")
    assert "Idempotency-Replayed" not in first.headers
    assert again.headers["Idempotency-Replayed"] == "true"
    assert (again.status, again.content) == (201, first.content)
    assert again.headers["X-Raft-Index"] == first.headers["X-Raft-Index"]
    other = await api.call("POST", "/claims", {**body, "key": "other"}, idempotency_key="i")
    assert (other.status, other.code) == (409, "IDEMPOTENCY_CONFLICT")
    spaces = await api.call("POST", "/claims", b" " + first.content, idempotency_key="i")
    assert spaces.code == "IDEMPOTENCY_CONFLICT", "the record is looked up before the body is validated"


@served
async def test_concurrent_retries_wait_for_the_first_request(api: Api) -> None:
    run = await api.run()
    body = {**CLAIM, "scopeId": run}
    replies = await asyncio.gather(*[api.call("POST", "/claims", body, idempotency_key="i") for _ in range(8)])
    assert {reply.status for reply in replies} == {201}
    assert len({reply.content for reply in replies}) == 1
    assert sum("Idempotency-Replayed" not in reply.headers for reply in replies) == 1
    assert sum(decode_operation(data).name == "claims.acquire" for data in api.replica.entries[-1]) == 1
    assert not api.server.endpoints[0]._writes.in_flight  # type: ignore[attr-defined]


@served
async def test_retry_after_an_error_is_executed_again(api: Api) -> None:
    run = await api.run()
    claim = await api.call("POST", "/claims", {**CLAIM, "scopeId": run})
    body = {**CLAIM, "scopeId": run, "holder": "other"}
    refused = await asyncio.gather(*[api.call("POST", "/claims", body, idempotency_key="i") for _ in range(3)])
    assert {reply.code for reply in refused} == {"CLAIM_HELD"}
    await api.call("POST", "/claims/k/release", {"token": claim["token"]})
    api.replica.clocks.advance(10_000)  # longer than the retry can wait in the socket
    assert (await api.call("POST", "/claims", body, idempotency_key="i")).status == 201


@served
async def test_idempotency_keys_are_scoped_to_a_space(api: Api) -> None:
    other = await api.make_space()
    key = await api.make_key(space=other)
    one = await api.call("POST", "/scopes", {"name": "one"}, idempotency_key="i")
    two = await api.request("POST", f"/v1/spaces/{other}/scopes", {"name": "two"}, key=key, idempotency_key="i")
    assert (one.status, two.status) == (201, 201)


# ---------------------------------------------------------------------- without a leader


@served
async def test_a_request_waits_for_a_leader(api: Api) -> None:
    run = await api.run()
    api.replica.led = False
    write = asyncio.create_task(api.call("POST", "/claims", {**CLAIM, "scopeId": run}))
    read = asyncio.create_task(api.call("GET", f"/scopes/{run}"))
    await eventually(lambda: api.server.handler.in_flight == 2)
    api.replica.led = True
    assert (await write).status == 201
    assert (await read).status == 200


@served
async def test_returns_503_when_no_leader_appears_in_time(api: Api) -> None:
    run = await api.run()
    api.replica.led = False
    with held_for(pytest.MonkeyPatch(), 0.05):
        for reply in await asyncio.gather(
            api.call("POST", "/claims", {**CLAIM, "scopeId": run}),
            api.call("GET", f"/scopes/{run}"),
            api.call("POST", "/claims", {}),
            api.call("GET", "/nowhere"),
            api.call("GET", f"/once?scopeId={run}&key=k&waitMs=20"),
        ):
            assert (reply.status, reply.code) == (503, "UNAVAILABLE"), reply
            assert "nothing was changed" in reply.error["message"]
            assert float(reply.headers["Retry-After"]) > 0


@served
async def test_unknown_outcome_is_503_only_if_a_retry_is_safe(api: Api) -> None:
    run = await api.run()
    claim = await api.call("POST", "/claims", {**CLAIM, "key": "held", "scopeId": run})
    api.replica.losing = True
    with held_for(pytest.MonkeyPatch(), 0.05):
        with pytest.raises(aiohttp.ServerDisconnectedError):
            await api.call("POST", "/claims", {**CLAIM, "key": "bare", "scopeId": run})
        keyed = await api.call("POST", "/claims", {**CLAIM, "scopeId": run}, idempotency_key="i")
        assert (keyed.status, keyed.code) == (503, "UNAVAILABLE")
        assert "same idempotency key" in keyed.error["message"]
        renewed = await api.call("POST", "/claims/held/renew", {"token": claim["token"]})
        assert (renewed.status, renewed.code) == (503, "UNAVAILABLE"), "a renewal is naturally idempotent"
    api.replica.losing = False
    settled = await api.call("POST", "/claims", {**CLAIM, "scopeId": run}, idempotency_key="i")
    assert (settled.status, settled.headers["Idempotency-Replayed"]) == (201, "true")


# ---------------------------------------------------------------------- lookups


@served
async def test_put_of_an_existing_resource_writes_no_entry(api: Api) -> None:
    made = await api.call("PUT", "/runs/r", {})
    index = api.replica.machine.index
    again = await api.call("PUT", "/runs/r", {})
    assert (made.status, again.status) == (201, 200)
    assert again.content == made.content
    assert api.replica.machine.index == index
    assert again.headers["X-Raft-Index"] == f"{index}/0"
    reader = await api.make_key("read")
    assert (await api.call("PUT", "/runs/r", {}, key=reader)).status == 200
    assert (await api.call("PUT", "/runs/other", {}, key=reader)).code == "FORBIDDEN"


# ---------------------------------------------------------------------- wait queues


def waiting(api: Api, run: str, holder: str, wait_ms: int = 25_000, **options: Any) -> asyncio.Task[Reply]:
    body = {**CLAIM, "scopeId": run, "holder": holder, "waitMs": wait_ms}
    return asyncio.create_task(api.call("POST", "/claims", body, **options))


@served
async def test_waiters_are_granted_in_fifo_order(api: Api) -> None:
    run = await api.run()
    claim = await api.call("POST", "/claims", {**CLAIM, "scopeId": run})
    first = waiting(api, run, "first")
    await eventually(lambda: len(api.server._registry) == 1)
    second = waiting(api, run, "second")
    await eventually(lambda: len(api.server._registry) == 2)
    index = api.replica.machine.index
    await asyncio.sleep(0.02)
    assert api.replica.machine.index == index, "a waiting request writes no log entries"
    assert (await api.call("POST", "/claims/k/release", {"token": claim["token"]})).status == 200
    granted = await first
    assert (granted.status, granted["generation"]) == (201, 2)
    assert not second.done()
    await api.call("POST", "/claims/k/release", {"token": granted["token"]})
    assert (await second)["generation"] == 3
    assert len(api.server._registry) == 0


@served
async def test_waiter_is_removed_when_its_wait_times_out(api: Api) -> None:
    run = await api.run()
    await api.call("POST", "/claims", {**CLAIM, "scopeId": run})
    reply = await waiting(api, run, "late", wait_ms=30)
    assert (reply.status, reply.code) == (409, "CLAIM_HELD")
    assert reply.error["details"]["holder"] == "h"
    assert not api.replica.machine.store.dump()["waiters"]


@served
async def test_disconnected_waiter_is_removed_and_acquires_nothing(api: Api) -> None:
    run = await api.run()
    claim = await api.call("POST", "/claims", {**CLAIM, "scopeId": run})
    gone = waiting(api, run, "gone")
    await eventually(lambda: len(api.server._registry) == 1)
    gone.cancel()
    await eventually(lambda: not api.replica.machine.store.dump()["waiters"])
    await api.call("POST", "/claims/k/release", {"token": claim["token"]})
    assert (await api.call("POST", "/claims", {**CLAIM, "scopeId": run}))["generation"] == 2


@served
async def test_reconnecting_waiter_keeps_its_position(api: Api) -> None:
    run = await api.run()
    claim = await api.call("POST", "/claims", {**CLAIM, "scopeId": run})
    first = waiting(api, run, "first", idempotency_key="i")
    await eventually(lambda: len(api.server._registry) == 1)
    second = waiting(api, run, "second")
    await eventually(lambda: len(api.server._registry) == 2)
    await disconnect(api, first)
    again = waiting(api, run, "first", idempotency_key="i")
    await eventually(lambda: api.server.handler.in_flight == 3)
    await api.call("POST", "/claims/k/release", {"token": claim["token"]})
    granted = await again
    assert (granted.status, granted["generation"]) == (201, 2)
    await api.call("POST", "/claims/k/release", {"token": granted["token"]})
    assert (await second)["generation"] == 3


@served
async def test_waiter_with_a_ttl_keeps_its_position_across_requests(api: Api) -> None:
    run = await api.run()
    claim = await api.call("POST", "/claims", {**CLAIM, "scopeId": run, "leaseSeconds": 3600})
    body = {**CLAIM, "scopeId": run, "holder": "first", "waitMs": 30, "ttlSeconds": 3600}
    waits = await api.call("POST", "/claims", body, idempotency_key="i")
    assert (waits.status, set(waits.body)) == (202, {"waiterId", "scopeId", "key"})
    api.replica.advance(1_000_000)  # beyond the retention of other idempotency records
    second = waiting(api, run, "second")
    await eventually(lambda: len(api.server._registry) == 1)
    assert (await api.call("POST", "/claims", body, idempotency_key="i")).body == waits.body
    await api.call("POST", "/claims/k/release", {"token": claim["token"]})
    again = await api.call("POST", "/claims", body, idempotency_key="i")
    assert (again.status, again["generation"]) == (201, 2)
    assert not second.done()
    await api.call("POST", "/claims/k/release", {"token": again["token"]})
    assert (await second)["generation"] == 3


@served
async def test_waiter_with_a_ttl_requires_an_idempotency_key(api: Api) -> None:
    run = await api.run()
    await api.call("POST", "/claims", {**CLAIM, "scopeId": run})
    refused = await api.call("POST", "/claims", {**CLAIM, "scopeId": run, "waitMs": 30, "ttlSeconds": 60})
    assert refused.code == "VALIDATION_FAILED"
    assert "ttlSeconds: needs an Idempotency-Key" in refused.error["message"]
    assert not api.replica.machine.store.dump()["waiters"]


@served
async def test_keyed_waiter_is_removed_if_it_does_not_reconnect(api: Api) -> None:
    run = await api.run()
    await api.call("POST", "/claims", {**CLAIM, "scopeId": run})
    first = waiting(api, run, "first", idempotency_key="i")
    await eventually(lambda: len(api.server._registry) == 1)
    first.cancel()
    await eventually(lambda: not api.replica.machine.store.dump()["waiters"])


@served
async def test_waiter_fails_when_its_run_is_cancelled(api: Api) -> None:
    run = await api.run()
    await api.call("POST", "/claims", {**CLAIM, "scopeId": run})
    waiter = waiting(api, run, "first")
    await eventually(lambda: len(api.server._registry) == 1)
    await api.call("POST", f"/scopes/{run}/cancel")
    api.replica.advance(0)
    assert (await waiter).code == "SCOPE_CANCELLED"


@served
async def test_draining_node_ends_waits_at_once(api: Api) -> None:
    run = await api.run()
    await api.call("POST", "/claims", {**CLAIM, "scopeId": run})
    waiter = waiting(api, run, "first")
    await eventually(lambda: len(api.server._registry) == 1)
    api.server._registry.drain()
    assert (await waiter).code == "CLAIM_HELD"
    assert (await waiting(api, run, "second")).code == "CLAIM_HELD"


@served
async def test_wait_is_rejected_in_a_batch(api: Api) -> None:
    run = await api.run()
    item = {"method": "POST", "path": "/claims", "body": {**CLAIM, "scopeId": run, "waitMs": 1}}
    (result,) = (await api.call("POST", "/batch", {"operations": [item]}))["results"]
    assert result["status"] == 400
    assert "waitMs" in result["body"]["error"]["message"]


@served
async def test_errors_of_nested_fields_are_400_and_use_json_names(api: Api) -> None:
    holder = {"scopeId": await api.run(), "holder": "h", "holderSession": "s"}
    needs = {"requirements": {"budgets": [{"name": "b"}]}}
    too_large = {"completeOnce": {"scopeId": holder["scopeId"], "key": "k", "token": "t", "result": "x" * 70_000}}
    for method, path, body, message in (
        ("PUT", "/mailboxes/by-name/q", needs, "requirements.budgets[0].reserveMinor: required"),
        ("POST", "/calls/begin", {**holder, "steps": [{"hold": needs}]}, "steps[0].hold.requirements.budgets[0]."),
        ("POST", "/calls/end", {"steps": [too_large]}, "steps[0].completeOnce.result: "),
    ):
        reply = await api.call(method, path, body)
        assert reply.status == 400
        assert reply.body["error"]["message"].startswith(message)
