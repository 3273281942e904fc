"""The client learns the members from responses, uses them if asked to, and explains a removed node."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from runstate import AsyncRunstate, ConfigError, UnavailableError
from runstate._core.runtime import clock
from runstate._core.runtime.loop import run_async
from runstate._core.session.lease import Lease
from runstate._core.transport.endpoints import Endpoints
from runstate._core.transport.retrying import Transport
from runstate.config import resolve_config
from runstate.mcp.settings import Settings
from tests.sdk.core.transport.test_coalescing import serving
from tests.sdk.core.transport.test_endpoints import Clock, at_a_set_time

A, B, C = "http://a:1", "http://b:2", "http://c:3"


def hear(endpoints: Endpoints, header: str, *, current: bool = True) -> list[str]:
    endpoints.record_members(endpoints.all[0], header, current=current)
    return [endpoint.url for endpoint in endpoints.all]


def test_members_are_added_and_dropped_and_a_removed_endpoint_is_tried_last() -> None:
    def check(clock: Clock) -> None:
        endpoints = Endpoints([A], lambda url: True)
        assert hear(endpoints, f"n1={A}, n2={B}, n3") == [A, B]
        endpoints.record_success(endpoints.all[0], B)
        assert hear(endpoints, f"n1={A}, n2, n3={C}") == [A, B, C], "a member that is down keeps its URL"
        assert hear(endpoints, f"n1={A}", current=False) == [A, B, C], "an error can come from a lagging node"
        assert hear(endpoints, f"n3={C}") == [A, C]
        assert hear(endpoints, f"n1={A}, n2={B}", current=False) == [A, C]
        removed, member = endpoints.all
        endpoints.record_success(member, A)
        assert (endpoints.pick([]), endpoints.pick([member])) == (member, removed)
        hear(endpoints, f"n1={A}, n3={C}")
        assert endpoints.pick([]) is removed, "it was added again"

    at_a_set_time(check)


@pytest.mark.parametrize(
    "entry",
    ["", "=", f"={B}", "n2=b:2", "n2=ftp://b", "n2=http://b:99999", "n2=http://u@b", "n2=http://[:]", "n2=http://b..c"],
)
def test_a_malformed_entry_is_ignored(entry: str) -> None:
    assert hear(Endpoints([A], lambda url: True), f"{entry}, n3={C}") == [A, C]


def test_plain_http_is_not_learned_through_https() -> None:
    assert hear(Endpoints(["https://a"], lambda url: True), f"n2={B}, n3=https://c") == ["https://a", "https://c"]


def test_a_discovered_node_follows_the_proxy_setting(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"http_proxy": "p:1", "https_proxy": "socks5://p:1", "no_proxy": "a,c"}.items():
        monkeypatch.setenv(name, value)
    transport = Transport(resolve_config(api_key="k", space_id="s", endpoints=A, proxy="env", discover_nodes=True))
    assert hear(transport._endpoints, f"n2={B}, n3={C}, n4=https://d") == [A, B, C]
    assert {url: proxy.url for url, proxy in transport._http._proxies.items()} == {B: "http://p:1"}


def test_the_option_comes_from_the_argument_the_variable_or_an_env_file(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    given: dict[str, Any] = {"api_key": "k", "space_id": "s"}
    assert not resolve_config(**given).discover_nodes
    (tmp_path / "env").write_text("RUNSTATE_API_KEY=k\nRUNSTATE_SPACE_ID=s\nRUNSTATE_DISCOVER_NODES=1\n")
    assert Settings(env_file=tmp_path / "env").client_options("agent").discover_nodes
    monkeypatch.setenv("RUNSTATE_DISCOVER_NODES", "True")
    assert resolve_config(**given).discover_nodes
    assert not resolve_config(**given, discover_nodes=False).discover_nodes
    with pytest.raises(ConfigError, match="discover_nodes: must be True or False"):
        resolve_config(**given, discover_nodes="no")
    monkeypatch.setenv("RUNSTATE_DISCOVER_NODES", "maybe")
    with pytest.raises(ConfigError, match="RUNSTATE_DISCOVER_NODES: must be 1"):
        resolve_config(**given)


@pytest.mark.usefixtures("short_backoff")
@pytest.mark.parametrize(
    ("discover", "sign", "explanation"),
    [
        (True, None, None),
        (False, None, "may have been removed from the cluster"),
        (False, "says so", "was removed from the cluster: update"),
        (False, "is not listed", "was removed from the cluster: update"),
    ],
)
def test_the_only_endpoint_is_removed(discover: bool, sign: str | None, explanation: str | None) -> None:
    members, leaving = list[str](), list[bool]()

    async def respond(request: web.Request) -> web.Response:
        if leaving:
            error = {"code": "UNAVAILABLE", "message": "n1 was removed from the cluster; use another node"}
            return web.json_response({"error": error}, status=503)
        return web.json_response({}, headers={"X-Raft-Members": ", ".join(members)})

    async def main() -> None:
        async with serving(respond) as new:
            async with serving(respond) as old:
                members.extend([f"n1={old}", f"n2={new}"])
                client = AsyncRunstate(api_key="k", space_id="s", endpoints=[old], retries=2, discover_nodes=discover)
                space = client._space
                await run_async(space.request("GET", "/scopes"))
                del members[0]
                if sign == "is not listed":
                    await run_async(space.request("GET", "/scopes"))
                elif sign == "says so":
                    leaving.append(True)
                    with pytest.raises(UnavailableError):
                        await run_async(space.request("GET", "/scopes"))

            async def lose_a_lease() -> Exception:
                lease = Lease("claim", "s", "/renew", {}, 30, clock.now(), "", ("k", 1))
                lease.deadline = clock.now()
                space.leases.begin(lease)
                while not lease.signal.is_set():
                    await asyncio.sleep(0.001)
                return lease.lost_error()

            async with client:
                if explanation is None:
                    await run_async(space.request("GET", "/scopes"))
                    return
                with pytest.raises(UnavailableError) as caught:
                    await run_async(space.request("GET", "/scopes"))
                for error in (caught.value, await run_async(lose_a_lease())):
                    assert all(part in str(error) for part in (f"{old} {explanation}", new, "discover_nodes=True"))

    asyncio.run(main())
