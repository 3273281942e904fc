"""The capacity benchmark reports what happens to its simulated agents."""

import asyncio
import re
from collections.abc import Iterator
from contextlib import ExitStack, nullcontext
from dataclasses import replace

import pytest

from chaos.harness.local_cluster import LocalCluster, local_cluster
from chaos.harness.waiting import eventually
from ops.bench.agents import agent, part
from ops.bench.agents.agent import Shared, Timing
from ops.bench.agents.swarm import Call, connected_swarm
from ops.bench.agents.transport import RequestFailed, Tally, Transport
from ops.bench.framework.rounds import Bench
from runstate import Runstate, testing
from runstate.testing import Server
from tests.sdk.support.proxy import Proxy


@pytest.fixture
def server() -> Iterator[Server]:
    with testing.server() as started:
        yield started


def shared(server: Server, url: str) -> Shared:
    return Shared.create([url], f"/v1/spaces/{server.space_id}", server.api_key)


def test_lost_leases_and_rejected_calls_are_counted(server: Server) -> None:
    async def main() -> None:
        async with connected_swarm(
            shared(server, server.url), 3, Timing(lease_seconds=3, poll_seconds=(0.4, 0.5))
        ) as swarm:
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


def test_agent_names_a_duration_only_to_stretch_its_lease_after_a_retried_renewal(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(agent, "RENEW_SHARE", 0.01)
    monkeypatch.setattr(agent, "BATCH_WINDOW_SHARE", 0)

    def durations() -> list[bytes]:
        return re.findall(rb'{"token":"[^"]+"(?:,"leaseSeconds":(\d+))?}', b"".join(proxy.requests))

    async def main() -> None:
        async with connected_swarm(shared(server, proxy.url), 1, Timing()):
            await asyncio.to_thread(eventually, lambda: len(durations()) >= 4, what="the renewals")

    with Proxy(server.url) as proxy:
        proxy.cut_replies(lambda request: b"/renew" in request)
        asyncio.run(main())
    assert durations()[:4] == [b"", b"", b"120", b""]


@pytest.mark.real_time("the copies are sent at fractions of the renewal's time")
def test_unanswered_renewal_stays_open_beside_two_copies(server: Server) -> None:
    async def main() -> None:
        transport = Transport([proxy.url], f"/v1/spaces/{server.space_id}", server.api_key, Tally())
        with pytest.raises(RequestFailed, match="in time"):
            await transport.renew("/messages/msg_1/renew", {"token": "token"}, within_seconds=6)

    with Proxy(server.url) as proxy:
        proxy.keep_back(lambda request: True)
        asyncio.run(main())
        assert proxy.late == 3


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
    assert {step for step, _ in values} <= {"", "No calls", "3 calls/s (30/min per agent)"}
    assert not [figure for figure in figures if figure.headline]  # no rate was sustained
    assert values["No calls", "Busiest node's CPU"] >= values["No calls", "Leader CPU"] > 0
    assert values["", "Leader kill: elections"] >= 1
