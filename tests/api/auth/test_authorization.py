"""Authorization on the node, from confirmed state only."""

from __future__ import annotations

import asyncio

import pytest

from runstate_api.auth.authorization import Authorizer
from runstate_api.dispatch.not_found import placeholder_query
from runstate_api.http.request import Call
from runstate_statemachine.core.declarations import OPERATIONS, Access
from runstate_statemachine.schema.errors import FORBIDDEN, IDEMPOTENCY_CONFLICT, UNAUTHENTICATED, ApiError
from runstate_statemachine.schema.log_entry import OPERATOR
from runstate_statemachine.tenancy.api_keys import BY_HASH, KEYS
from tests.api.support.server import Api, served


def call_of(api: Api, actor: bytes, key: str | None = None, body: bytes = b"{}") -> Call:
    now = asyncio.get_running_loop().time()
    call = Call("req_1", "POST", f"/v1/spaces/{api.space}/scopes", "", key, None, now, now + 8)
    call.actor, call.space, call.body = actor, api.space, body
    return call


def actor_of(api: Api) -> bytes:
    (key,) = [row for row in api.replica.machine.store.rows(KEYS).all() if row.space == api.space]
    assert api.replica.machine.store.rows(KEYS).find(BY_HASH, key.hash) is key
    return bytes(key.hash)


async def refusal(api: Api, call: Call, access: Access = Access.SPACE) -> object:
    try:
        await Authorizer(api.replica).require(call, placeholder_query(access))
    except ApiError as refused:
        return refused.error
    return None


@served
async def test_key_is_known_only_for_its_own_kind_of_endpoint(api: Api) -> None:
    gate, create, spaces = Authorizer(api.replica), OPERATIONS["scopes.create"], OPERATIONS["spaces.create"]
    actor = actor_of(api)
    assert gate.is_known(call_of(api, actor), create)
    assert not gate.is_known(call_of(api, b"x" * 32), create)
    assert not gate.is_known(call_of(api, OPERATOR), create)
    assert gate.is_known(call_of(api, OPERATOR), spaces)
    assert not gate.is_known(call_of(api, actor), spaces)


@served
async def test_expired_key_or_suspended_space_writes_no_log_entry(api: Api) -> None:
    run = await api.run()
    body = {"key": "k", "scopeId": run, "holder": "h", "holderSession": "s"}
    token = (await api.call("POST", "/claims", body))["token"]

    async def renewal() -> tuple[str, int]:
        """Return the error code and the number of log entries written."""
        before = len(api.replica.entries)
        return (await api.call("POST", "/claims/k/renew", {"token": token})).code, len(api.replica.entries) - before

    assert await renewal() == ("", 1)
    await api.operate("PATCH", f"/spaces/{api.space}", {"suspended": True})
    assert await renewal() == ("SPACE_SUSPENDED", 0)
    await api.operate("PATCH", f"/spaces/{api.space}", {"suspended": False})
    (key,) = (await api.operate("GET", f"/spaces/{api.space}/keys"))["keys"]
    await api.operate("POST", f"/spaces/{api.space}/keys/{key['id']}/rotate", {"overlapSeconds": 0})
    assert await renewal() == ("UNAUTHENTICATED", 0)


@served
async def test_key_expires_on_time_on_an_idle_cluster(api: Api) -> None:
    (key,) = (await api.operate("GET", f"/spaces/{api.space}/keys"))["keys"]
    await api.operate("POST", f"/spaces/{api.space}/keys/{key['id']}/rotate", {"overlapSeconds": 60})
    assert (await api.call("GET", "/scopes")).status == 200
    entries = len(api.replica.entries)
    api.replica.clocks.advance(60_000)
    assert (await api.call("GET", "/scopes")).code == "UNAUTHENTICATED"
    assert (await api.call("POST", "/scopes", {})).code == "UNAUTHENTICATED"
    assert len(api.replica.entries) == entries


@served
async def test_authorizes_after_a_read_index(api: Api) -> None:
    reads = api.replica.reads
    call = call_of(api, b"x" * 32)
    assert await refusal(api, call) is UNAUTHENTICATED
    assert (api.replica.reads, call.read_index) == (reads + 1, api.replica.machine.index)
    assert await refusal(api, call_of(api, actor_of(api))) is None
    assert await refusal(api, call_of(api, actor_of(api)), Access.OPERATOR) is FORBIDDEN


@served
async def test_admission_replays_a_stored_response_or_reports_a_conflict(api: Api) -> None:
    body = b'{"name":"x"}'
    first = await api.call("POST", "/scopes", body, idempotency_key="i")
    gate, create = Authorizer(api.replica), OPERATIONS["scopes.create"]
    kept = await gate.admit(call_of(api, actor_of(api), "i", body), create)
    assert kept is not None
    assert (kept.status, kept.body, kept.replayed) == (201, first.content, True)
    assert await gate.admit(call_of(api, actor_of(api), "other", body), create) is None
    with pytest.raises(ApiError) as refused:
        await gate.admit(call_of(api, actor_of(api), "i", b"{}"), create)
    assert refused.value.error is IDEMPOTENCY_CONFLICT
