"""Lease time across many failovers.

A renewed lease never expires. Any other expires within its duration, plus the outages, plus a second per outage.
"""

import asyncio
import json
import random

import pytest

from runstate_statemachine.primitives.claims.state import CLAIMS, HELD
from tests.cluster_simulation.faults.basic import awake
from tests.cluster_simulation.harness.cluster import SimulatedCluster, simulate
from tests.cluster_simulation.harness.node import SimulatedNode
from tests.cluster_simulation.harness.requester import Requester

pytestmark = pytest.mark.slow

FAILOVERS = 15
LENGTH_S, SHORT_S = 15, 2
LOOKS_S = 0.005
STANDSTILL_S = 1.0
# Slack per failover, for heartbeats that the next leader missed and for the sampling interval.
UNHEARD_S = 0.1


class Outages:
    """Measures the time without a reachable leader, plus one second for each new leader.

    If all nodes crash at once, the lease time since the last log entry is lost, so it counts as well.
    """

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self.seconds = 0.0
        self._led_since: dict[int, float] = {}  # by term
        self._logged_ms = 0
        self._ran_s = 0.0  # time since the last logged lease time
        self._looking = cluster.spawn(self._look())

    async def _look(self) -> None:
        while True:
            if self._runs():
                self._ran_s += LOOKS_S
            else:
                self.seconds += LOOKS_S
            await asyncio.sleep(LOOKS_S)

    def _runs(self) -> bool:
        leader, now = self._cluster.leader(), self._cluster.loop.now
        if leader is None or not self._is_reached(leader.id):
            return False
        lease_now_ms = leader.running.machine.lease_now_ms
        if lease_now_ms > self._logged_ms:
            self._logged_ms, self._ran_s = lease_now_ms, 0.0
        return now - self._led_since.setdefault(leader.core.state.term, now) >= STANDSTILL_S

    def _is_reached(self, leader_id: str) -> bool:
        """Return whether a majority can exchange messages with the leader."""
        blocked = self._cluster.network.blocked
        others = [one.id for one in self._cluster.alive if not {(one.id, leader_id), (leader_id, one.id)} & blocked]
        return len(others) > len(self._cluster.ids) // 2

    @property
    def longest_s(self) -> float:
        """The maximum delay in the expiry of an unrenewed lease."""
        return self.seconds + len(self._led_since) * UNHEARD_S

    def forget(self) -> None:
        """Record that all nodes have crashed."""
        self.seconds += self._ran_s
        self._ran_s = 0.0

    def stop(self) -> None:
        self._looking.cancel()


async def fail_over(cluster: SimulatedCluster, rng: random.Random, outages: Outages) -> None:
    """Kill, partition, pause or suspend the leader or all nodes, then bring them back."""
    leader = await cluster.elected()
    nodes = list(cluster.nodes.values()) if rng.random() < 0.25 else [leader]
    seconds = rng.uniform(0.7, 3.0)
    kind = rng.choice(("killed", "power", "cut off", "paused", "suspended"))
    for node in nodes:
        match kind:
            case "killed":
                node.crash()
            case "power":
                node.crash(rng)
            case "cut off":
                cluster.network.isolate(node.id)
            case "paused" | "suspended":
                node.sleep(seconds, suspended=kind == "suspended")
    if not cluster.alive:
        outages.forget()
    if nodes == [leader]:
        await cluster.elected([node_id for node_id in cluster.ids if node_id != leader.id])
    await asyncio.sleep(rng.uniform(0.0, 1.5))
    cluster.network.heal()
    await awake(cluster)
    for node in nodes:
        if node.replica is None:
            await node.start()
    await cluster.elected()


@pytest.mark.parametrize("busy", [True, False], ids=["busy", "quiet"])
@pytest.mark.parametrize("seed", range(1, 5))
def test_only_unrenewed_leases_expire_across_many_failovers(seed: int, busy: bool) -> None:
    """With `busy`, another lease is renewed continuously. An idle cluster rarely logs the lease time."""

    async def scenario(cluster: SimulatedCluster) -> None:
        rng = random.Random(f"{seed} lease time")
        asking = Requester(cluster)
        await asking.prepare()

        async def acquire(key: str, seconds: int) -> tuple[float, str]:
            """Acquire a claim and return the request time and the token."""
            asked_at = cluster.loop.now
            owner = {"key": key, "scopeId": asking.scope, "holder": "h", "holderSession": key, "leaseSeconds": seconds}
            got = await asking.ask(rng, rng.choice(cluster.ids), "claims.acquire", key, **owner)
            assert got is not None
            assert got.status == 201, got
            return asked_at, json.loads(got.body)["token"]

        renewals = 0

        async def renew(token: str) -> None:
            nonlocal renewals
            while True:
                renewed = await asking.ask(rng, rng.choice(cluster.ids), "claims.renew", key="renewed", token=token)
                assert renewed is None or renewed.status == 200, renewed
                renewals += renewed is not None
                await asyncio.sleep(0.2)

        def lapsed(node: SimulatedNode) -> bool:
            claim = node.running.machine.store.rows(CLAIMS).get((asking.scope, "lapses"))
            return claim is not None and claim.state != HELD

        lapsed_at = 0.0

        async def watch() -> None:
            """Wait until the unrenewed lease has expired on some node."""
            nonlocal lapsed_at
            while not lapsed_at:
                for node in cluster.alive:
                    if node.begun and lapsed(node):
                        lapsed_at = lapsed_at or cluster.loop.now
                await asyncio.sleep(LOOKS_S)

        _, token = await acquire("renewed", SHORT_S)
        outages = Outages(cluster)
        renewing = cluster.spawn(renew(token)) if busy else None
        asked_at, _ = await acquire("lapses", LENGTH_S)
        granted_at = cluster.loop.now
        watching = cluster.spawn(watch())
        for _ in range(FAILOVERS):
            await fail_over(cluster, rng, outages)
            await asyncio.sleep(rng.uniform(0.0, 2.5))
        await cluster.until(lambda: bool(lapsed_at), LENGTH_S + 5.0, "the unrenewed lease ends")
        late_by_s = outages.longest_s
        outages.stop()
        watching.cancel()
        if renewing is not None:
            renewing.cancel()
            assert renewals > 10
        assert asked_at + LENGTH_S <= lapsed_at <= granted_at + LENGTH_S + late_by_s + UNHEARD_S
        await cluster.until(cluster.settled)
        cluster.check_log()

    simulate(scenario, seed=seed)
