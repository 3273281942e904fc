"""The node tells a delayed copy of a rejected request from a deliberate retry."""

import asyncio
import json
import os
import time

import pytest

from runstate_statemachine.idempotency.late_copies import FENCES
from tests.api.dispatch.test_operations import eventually
from tests.api.dispatch.test_shortcuts import finished_key
from tests.api.support.server import served


async def held_claim(api):
    """Return the body of a request for a claim that is held, and a function that releases the claim."""
    body = {"scopeId": await api.run(), "key": "k", "holder": "a", "holderSession": "1"}
    token = (await api.call("POST", "/claims", body))["token"]
    return body, lambda: api.call("POST", "/claims/k/release", {"token": token})


def on_the_wire(api, body):
    data = json.dumps(body)
    head = f"POST /v1/spaces/{api.space}/claims HTTP/1.1\r\nHost: node\r\nAuthorization: Bearer {api.key}\r\n"
    return f"{head}Idempotency-Key: i\r\nContent-Length: {len(data)}\r\n\r\n{data}".encode()


@pytest.mark.parametrize("waiting", [{}, {"waitMs": 1}])
@served
async def test_a_stalled_copy_is_rejected_and_a_later_retry_is_not(api, waiting):
    body, release = await held_claim(api)
    data = on_the_wire(api, body | waiting)
    reader, writer = await asyncio.open_connection("127.0.0.1", api.port)
    writer.write(data[:-1])
    await eventually(lambda: api.server.handler.in_flight)
    assert (await api.call("POST", "/claims", body | waiting, idempotency_key="i")).code == "CLAIM_HELD"
    await release()
    writer.write(data[-1:])
    assert await reader.readline() == b"HTTP/1.1 409 Conflict\r\n"
    writer.close()
    api.replica.clocks.advance(10_000)  # longer than the retry can wait in the socket
    assert (await api.call("POST", "/claims", body | waiting, idempotency_key="i")).status == 201


@served
async def test_a_copy_is_rejected_if_its_client_has_disconnected(api):
    body, release = await held_claim(api)
    await api.call("POST", "/claims", body, idempotency_key="i")
    await release()
    entries = len(api.replica.entries)
    await api.wire(on_the_wire(api, body), end=True)
    await eventually(lambda: len(api.replica.entries) > entries)
    assert (await api.call("POST", "/claims", body)).status == 201


@pytest.mark.parametrize(("lease_ms", "status"), [(0, b"409"), (60_000, b"201")])
@served
async def test_a_copy_that_waited_in_the_socket_is_rejected_if_it_predates_the_rejection(api, lease_ms, status):
    body, release = await held_claim(api)
    reader, writer = await asyncio.open_connection("127.0.0.1", api.port)
    await api.call("POST", "/claims", body, idempotency_key="i")
    await release()
    api.replica.clocks.advance(lease_ms)
    os.write(writer.get_extra_info("socket").fileno(), on_the_wire(api, body))
    time.sleep(0.05)  # pause the node
    assert (await reader.readline()).split()[1] == status
    writer.close()


@served
async def test_a_retried_operation_keeps_its_position_in_a_batch(api):
    body, release = await held_claim(api)
    await api.call("POST", "/claims", body, idempotency_key="first")
    await release()
    api.replica.clocks.advance(10_000)  # longer than the retry can wait in the socket
    items = [{"method": "POST", "path": "/claims", "body": body, "idempotencyKey": key} for key in ("first", "second")]
    assert [one["status"] for one in (await api.call("POST", "/batch", {"operations": items}))["results"]] == [201, 409]


@served
async def test_the_attempt_number_of_a_batch_applies_to_its_operations(api):
    body, release = await held_claim(api)

    async def status(attempt):
        batch = {"operations": [{"method": "POST", "path": "/claims", "body": body, "idempotencyKey": "i"}]}
        reply = await api.call("POST", "/batch", batch, headers={"Idempotency-Attempt": attempt})
        return reply["results"][0]["status"]

    assert (await status("1"), len(api.replica.machine.store.rows(FENCES))) == (409, 0)
    assert await status("2") == 409
    await release()
    assert [await status("1"), await status("2")] == [409, 201]


@served
async def test_an_invalid_attempt_number_is_rejected(api):
    for text in ("0", "-1", "1.0", "first", "", "1" * 10):
        reply = await api.call("POST", "/scopes", {}, idempotency_key="i", headers={"Idempotency-Attempt": text})
        assert reply.error["message"] == "Idempotency-Attempt: must be a whole number from 1 to 999999999"


def numbered(attempt):
    return {"idempotency_key": "i", "headers": {"Idempotency-Attempt": str(attempt)}}


@pytest.mark.parametrize("path", ["/once/acquire", "/calls/begin"])
@served
async def test_a_retry_that_gets_a_known_result_closes_the_earlier_attempt(api, path):
    body = single = await finished_key(api, ttlMs=4_000)
    if path == "/calls/begin":
        body = dict(single)
        body["steps"] = [{"once": {"key": body.pop("key"), "ttlMs": body.pop("ttlMs")}}]
    reply = await api.call("POST", path, body, **numbered(2))
    assert reply.body.get("once", reply.body)["state"] == "DONE"
    api.replica.clocks.advance(5_500)
    await api.run()  # an entry advances the node's clock
    assert (await api.call("POST", path, body, **numbered(1))).code == "UNAVAILABLE"
    assert (await api.call("POST", "/once/acquire", single))["state"] == "ACQUIRED"


@served
async def test_a_retried_put_that_finds_its_resource_closes_the_earlier_attempt(api):
    run = (await api.call("PUT", "/runs/nightly", {}))["id"]
    assert (await api.call("PUT", "/runs/nightly", {}, **numbered(2)))["id"] == run
    await api.call("POST", f"/scopes/{run}/cancel")
    assert (await api.call("PUT", "/runs/nightly", {}, **numbered(1))).code == "UNAVAILABLE"


@served
async def test_a_retry_that_changes_nothing_is_served_while_new_work_is_rejected(api):
    body = await finished_key(api)
    await api.call("PUT", "/runs/nightly", {})
    api.replica.exhausted = "the disk is full"
    assert (await api.call("POST", "/once/acquire", body, **numbered(2)))["state"] == "DONE"
    assert (await api.call("PUT", "/runs/nightly", {}, **numbered(2))).status == 200
    assert (await api.call("PUT", "/runs/new", {}, **numbered(2))).code == "RESOURCE_EXHAUSTED"
