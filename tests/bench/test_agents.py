"""The simulated agents send what the SDK sends, and the capacity benchmark reports what happens to them."""

import asyncio
import json
import re
from collections.abc import Iterator
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from typing import Any

import pytest

from chaos.harness.local_cluster import LocalCluster, local_cluster
from chaos.harness.waiting import eventually
from ops.bench.agents import part
from ops.bench.agents.agent import RESULT, Agent, Shared, Timing
from ops.bench.agents.swarm import Call, connected_swarm
from ops.bench.agents.transport import Tally
from ops.bench.framework.rounds import Bench
from runstate import Runstate, testing
from runstate.testing import Server
from tests.sdk.support.proxy import Proxy

ROUTES = {"/claims", "/claims/*/renew", "/tasks/admit-many", "/calls/begin", "/calls/end"}


@pytest.fixture
def server() -> Iterator[Server]:
    with testing.server() as started:
        yield started


def shared(server: Server, url: str) -> Shared:
    return Shared.create([url], f"/v1/spaces/{server.space_id}", server.api_key)


def shape(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: shape(field) for name, field in value.items()}
    return [shape(item) for item in value] if isinstance(value, list) else type(value)


def shapes(proxy: Proxy) -> dict[str, tuple[set[bytes], Any]]:
    """Return the header names and the body's fields of the last POST request on each route."""
    found = {}
    for request in re.split(rb"(?=(?:POST|PUT|GET) /v1/)", b"".join(proxy.requests)):
        head, _, body = request.partition(b"\r\n\r\n")
        if body and (path := re.match(r"POST /v1/spaces/\w+(\S+)", head.decode())):
            route = re.sub(r"/claims/[^/]+", "/claims/*", path[1])
            found[route] = set(re.findall(rb"\r\n([\w-]+):", head)), shape(json.loads(body))
    return found


def test_an_agent_sends_the_requests_of_the_sdk(server: Server) -> None:
    async def simulate(proxy: Proxy) -> None:
        agent = Agent("agent", shared(server, proxy.url), Timing(lease_seconds=3), Tally())
        assert await agent.call()
        tasks = [asyncio.create_task(work) for work in (agent.hold_claim(), agent.wait_for_work())]
        await asyncio.to_thread(
            eventually, lambda: shapes(proxy).keys() >= ROUTES, within_seconds=60, what="every route"
        )
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        agent.transport.close_idle(0)

    async def serve_until_polled(client: Runstate, proxy: Proxy) -> None:
        stop = asyncio.Event()
        serving = asyncio.create_task(client.aserve(signal=stop))
        await asyncio.to_thread(
            eventually, lambda: "/tasks/admit-many" in shapes(proxy), within_seconds=60, what="a poll"
        )
        stop.set()
        await serving

    with Proxy(server.url) as simulated:
        asyncio.run(simulate(simulated))
    with (
        Proxy(server.url) as real,
        Runstate(api_key=server.api_key, space_id=server.space_id, endpoints=real.url) as client,
    ):

        @client.once
        @client.limit("api", max=1_000, per="minute")
        @client.budget("usd", reserve=0.02, cost=lambda _: 0.01, limit=1_000)
        def call(number: int) -> str:
            return RESULT

        call(1)  # looks up the names
        real.requests.clear()
        call(2)
        assert shapes(real).keys() == {"/calls/begin", "/calls/end"}
        with client.scopes.join("bench").claim("agent") as lease:
            lease.renew()
        client.queue("jobs")(lambda job: job)
        asyncio.run(serve_until_polled(client, real))
    assert shapes(simulated) == {route: shapes(real)[route] for route in ROUTES}


def test_lost_leases_and_rejected_calls_are_counted(server: Server) -> None:
    async def main() -> None:
        async with connected_swarm(shared(server, server.url), 3, Timing(lease_seconds=3, poll_seconds=0.5)) as swarm:
            assert [call.succeeded for call in await swarm.call(rate=20, seconds=0.2)] == [True] * 4
            with Runstate(
                api_key=server.api_key, space_id=server.space_id, endpoints=server.url, run="bench"
            ) as client:
                await client.astop()
            assert [call.succeeded for call in await swarm.call(rate=20, seconds=0.2)] == [False] * 4
            assert swarm.tally.errors.total() >= 4
            await asyncio.to_thread(
                eventually, lambda: swarm.tally.lost_leases >= 3, within_seconds=60, what="the losses"
            )

    asyncio.run(main())


def test_recovery_begins_with_the_first_two_seconds_without_a_slow_call() -> None:
    latencies = {0.0: 1.5, 1.0: 0.01, 2.0: 0.4, 3.0: 0.125, 4.0: 0.01, 5.0: 0.01, 6.0: 0.9}
    calls = [Call(at, seconds, succeeded=True) for at, seconds in latencies.items()]
    assert part.recovered_at(calls) == 3.125
    assert part.recovered_at(calls[:5]) is None


@pytest.mark.slow
def test_the_rate_rises_until_a_step_misses_and_then_the_leader_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(part, "P99_MAX_MS", 0)
    monkeypatch.setattr(part, "QUICK", replace(part.QUICK, agents=6, failover_seconds=1))
    with ExitStack() as stack:
        clusters: list[LocalCluster] = []

        def start_once(nodes: int, options: dict[str, str]) -> nullcontext[LocalCluster]:
            """Use one cluster for both experiments, because starting it takes most of the time."""
            if not clusters:
                clusters.append(stack.enter_context(local_cluster(nodes, options=options)))
            return nullcontext(clusters[0])

        monkeypatch.setattr(part, "local_cluster", start_once)
        figures = part.measure(Bench(quick=True, control=lambda: 1.0))
    values = {(figure.step, figure.label): figure.value for figure in figures}
    assert {step for step, _ in values} <= {"", "Idle", "3 calls/s (30/min per agent)"}
    assert not [figure for figure in figures if figure.headline]  # no rate was sustained
    assert values["Idle", "Leader CPU"] > 0
    assert values["", "Leader kill: elections"] >= 1
