"""API rate limits: which requests are rejected, which are exempt, and what the check costs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate_api.auth.rate_limits import WINDOW_SECONDS
from runstate_api.core.limits import ClientLimits
from tests.api.support.server import Api, Reply, serving
from tests.api.support.steady_loop import run_steadily

AT_ONCE = 2 * int(WINDOW_SECONDS)  # the burst at 2 requests per second


def limited(limits: ClientLimits, test: Callable[[Api], Coroutine[None, None, None]]) -> None:
    async def scenario() -> None:
        async with serving(limits=limits) as api:
            await test(api)

    run_steadily(scenario())


async def until_refused(call: Callable[[], Coroutine[None, None, Reply]]) -> Reply:
    """Use up the burst and return the first error response."""
    for _ in range(4 * AT_ONCE):
        reply = await call()
        if reply.status == 429:
            return reply
        assert reply.status < 400, reply
    raise AssertionError("nothing is ever refused")


def test_rate_limited_key_can_still_renew_and_release() -> None:
    async def scenario(api: Api) -> None:
        run = await api.run()
        body = {"key": "k", "scopeId": run, "holder": "h", "holderSession": "s"}
        token = (await api.call("POST", "/claims", body))["token"]
        refused = await until_refused(partial(api.call, "GET", "/scopes"))
        assert refused.code == "RATE_LIMITED"
        assert refused.error["message"].startswith("the API key exceeded its limit of 2 requests per second")
        assert 50 <= int(refused.headers["Retry-After-Ms"]) <= 1_000
        for _ in range(2 * AT_ONCE):
            assert (await api.call("POST", "/claims/k/renew", {"token": token})).status == 200
        assert (await api.call("POST", "/claims/k/release", {"token": token})).status == 200
        assert (await api.request("GET", "/readyz")).status == 200
        assert (await api.operate("GET", "/spaces")).status == 200
        other = await api.make_key()
        assert (await api.call("GET", "/scopes", key=other)).status == 200

    limited(ClientLimits(rate_of_key=2), scenario)


def test_in_a_batch_each_operation_counts_and_renewals_pass() -> None:
    async def scenario(api: Api) -> None:
        run = await api.run()
        body = {"key": "k", "scopeId": run, "holder": "h", "holderSession": "s"}
        token = (await api.call("POST", "/claims", body))["token"]
        renewal = {"method": "POST", "path": "/claims/k/renew", "body": {"token": token}}
        barrier = {"method": "POST", "path": "/barriers", "body": {"scopeId": run, "target": 1}}
        reply = await api.call("POST", "/batch", {"operations": [*[barrier] * 2 * AT_ONCE, renewal]})
        *barriers, renewed = [result["status"] for result in reply["results"]]
        assert renewed == 200
        assert set(barriers) == {201, 429}
        assert AT_ONCE - 3 <= barriers.count(201) <= AT_ONCE

    limited(ClientLimits(rate_of_key=2), scenario)


@pytest.mark.parametrize("whose", ["space", "node"])
def test_keys_share_the_rate_of_their_space_and_of_the_node(whose: str) -> None:
    async def scenario(api: Api) -> None:
        refused = await until_refused(partial(api.call, "GET", "/scopes"))
        assert refused.code == ("RATE_LIMITED" if whose == "space" else "SERVICE_RATE_LIMITED")
        assert (await api.call("GET", "/scopes", key=await api.make_key())).code == refused.code
        space = await api.make_space()
        elsewhere = await api.request("GET", f"/v1/spaces/{space}/scopes", key=await api.make_key(space=space))
        assert elsewhere.status == (200 if whose == "space" else 429)

    limited(ClientLimits(rate_of_space=2) if whose == "space" else ClientLimits(rate_of_node=2), scenario)


def test_unknown_keys_share_one_rate_separate_from_known_keys() -> None:
    async def scenario(api: Api) -> None:
        codes = [(await api.call("GET", "/scopes", key=f"guess-{i}")).code for i in range(2 * AT_ONCE)]
        assert codes[0] == "UNAUTHENTICATED"
        assert codes[-1] == "RATE_LIMITED"
        assert (await api.request("GET", "/admin/v1/spaces", key="a guess")).code == "RATE_LIMITED"
        assert (await api.operate("GET", "/spaces")).status == 200
        assert (await api.call("GET", "/scopes")).status == 200

    limited(ClientLimits(rate_of_key=2, rate_of_space=3), scenario)


def test_revoked_keys_share_the_rate_of_unknown_keys() -> None:
    async def scenario(api: Api) -> None:
        keys = [await api.make_key() for _ in range(2)]
        for key in keys:
            assert (await api.call("GET", "/scopes", key=key)).status == 200
        for key in (await api.operate("GET", f"/spaces/{api.space}/keys"))["keys"][1:]:
            await api.operate("DELETE", f"/spaces/{api.space}/keys/{key['id']}")
        api.server._rate_limiter.take_used(asyncio.get_running_loop().time())
        codes = [(await api.call("GET", "/scopes", key=keys[i % 2])).code for i in range(AT_ONCE + 3)]
        assert (codes[0], codes[-1]) == ("UNAUTHENTICATED", "RATE_LIMITED")  # they share the rate of a single key
        assert (await api.call("GET", "/scopes")).status == 200

    limited(ClientLimits(rate_of_key=2), scenario)


def test_long_polls_are_limited_per_key() -> None:
    async def scenario(api: Api) -> None:
        run = await api.run()
        body = {"key": "w", "scopeId": run, "holder": "h", "holderSession": "s"}
        token = (await api.call("POST", "/once/acquire", body))["token"]
        wait = partial(api.call, "GET", f"/once?scopeId={run}&key=w&waitMs=30000")
        claim = {"key": "c", "scopeId": run, "holder": "h", "holderSession": "s"}
        assert (await api.call("POST", "/claims", claim)).status == 201
        at_once = await asyncio.gather(*(api.call("POST", "/claims", claim | {"waitMs": 50}) for _ in range(20)))
        assert sorted(reply.code for reply in at_once) == ["CLAIM_HELD"] * 2 + ["RATE_LIMITED"] * 18
        polls = [asyncio.create_task(wait()) for _ in range(2)]
        async with asyncio.timeout(HANG_SECONDS):
            while len(api.server._registry) < 2:
                await asyncio.sleep(0)
        refused = await wait()
        assert (refused.status, refused.code) == (429, "RATE_LIMITED")
        assert "limit of 2 long polls" in refused.error["message"]
        box = (await api.call("POST", "/mailboxes", {"name": "m"}))["id"]
        receive = {"scopeId": run, "holder": "h", "holderSession": "s", "waitMs": 1000}
        assert (await api.call("POST", f"/mailboxes/{box}/recv", receive)).code == "RATE_LIMITED"
        assert (await api.call("GET", f"/once?scopeId={run}&key=w")).status == 200
        await api.call("POST", "/once/complete", {"scopeId": run, "key": "w", "token": token, "result": 1})
        assert [reply["state"] for reply in await asyncio.gather(*polls)] == ["DONE", "DONE"]
        assert (await wait())["state"] == "DONE"

    limited(ClientLimits(polls_of_key=2), scenario)


@pytest.mark.parametrize("batched", [False, True])
def test_bulk_submission_counts_once_per_task(batched: bool) -> None:
    async def scenario(api: Api) -> None:
        queue = (await api.call("POST", "/mailboxes", {"name": "jobs"}))["id"]
        tasks = [{"taskKey": f"page-{number}"} for number in range(3 * AT_ONCE)]
        path, body = "/tasks/submit-many", {"scopeId": await api.run(), "mailboxId": queue, "tasks": tasks}
        if batched:
            path, body = "/batch", {"operations": [{"method": "POST", "path": path, "body": body}]}
        assert (await api.call("POST", path, body)).status == 200
        refused = await api.call("GET", "/scopes")
        assert refused.code == "RATE_LIMITED"
        assert int(refused.headers["Retry-After-Ms"]) > 1_000 * WINDOW_SECONDS

    limited(ClientLimits(rate_of_key=2), scenario)
