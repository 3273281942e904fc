"""Thousands of leases expire within a second while others are renewed.

No expiry or renewal is lost, and each entry does a bounded amount of work, so other requests are not delayed.
"""

from __future__ import annotations

import asyncio
import json
from base64 import b64encode
from hashlib import sha256
from typing import Any

import pytest

from runstate_cluster.raft.proposal_queue import MAX_ENTRY_OPERATIONS, MAX_IN_FLIGHT
from runstate_statemachine.machine import ApplyResult
from runstate_statemachine.primitives.claims.state import CLAIMS, HELD_IN_RUN
from runstate_statemachine.schema.log_entry import OPERATOR, encode_operation
from tests.cluster_simulation.harness.cluster import SimulatedCluster, SimulatedNode, simulate

pytestmark = pytest.mark.slow

LAPSING = 4_000
LIVE = 2_000
LEASE_S = 10
ROUNDS = 4  # renewal rounds, a third of a lease apart; the mass expiry falls in the middle
AT_ONCE = 2 * MAX_ENTRY_OPERATIONS
SHARE = 256  # maximum expiries per entry


class Tenant:
    """A space with a run, and an API key whose requests go to the nodes round-robin."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._actor = sha256(b"key").digest()
        self._asked = 0
        self.space = ""
        self.scope = ""

    async def begin(self) -> None:
        self.space = (await self.ask("spaces.create", by=OPERATOR, name="default"))["id"]
        key = {"name": "key", "hash": b64encode(self._actor).decode(), "permissions": ["work", "read"]}
        await self.ask("spaces.create-key", by=OPERATOR, spaceId=self.space, **key)
        self.scope = (await self.ask("scopes.create"))["id"]

    async def ask(self, name: str, /, *, by: bytes | None = None, urgent: bool = False, **arguments: Any) -> Any:
        nodes = list(self._cluster.nodes.values())
        self._asked += 1
        operation = encode_operation(
            name, "" if by else self.space, by or self._actor, 0, None, json.dumps(arguments).encode()
        )
        node = nodes[self._asked % len(nodes)].running
        outcome = await node.propose(operation, urgent=urgent, deadline=self._cluster.loop.now + 5.0)
        assert outcome.status < 300, outcome.body
        return json.loads(outcome.body)

    async def acquire(self, key: str) -> str:
        holder = {"holder": "ann", "holderSession": "s1", "leaseSeconds": LEASE_S}
        return str((await self.ask("claims.acquire", key=key, scopeId=self.scope, **holder))["token"])

    async def renew(self, key: str, token: str) -> None:
        await self.ask("claims.renew", urgent=True, key=key, token=token)


class Watch:
    """Records how each entry changes the number of held claims on one node."""

    def __init__(self, node: SimulatedNode, scope: str) -> None:
        self._rows = node.running.machine.store.rows(CLAIMS)
        self._scope = scope
        self.held = self._count()
        self.lapsed: list[int] = []  # expiries per entry, for entries with any
        self.entries = 0
        node.running.subscribe(self._applied)

    def _count(self) -> int:
        return self._rows.count(HELD_IN_RUN, self._scope)

    def _applied(self, index: int, applied: ApplyResult) -> None:
        before, self.held = self.held, self._count()
        self.entries += 1
        if before > self.held:
            self.lapsed.append(before - self.held)


async def in_groups(works: list[Any]) -> None:
    for start in range(0, len(works), AT_ONCE):
        await asyncio.gather(*works[start : start + AT_ONCE])


def test_mass_expiry_does_not_delay_renewals() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        loop = cluster.loop
        leader = await cluster.elected()
        tenant = Tenant(cluster)
        await tenant.begin()
        tokens: dict[str, str] = {}

        async def live(key: str) -> None:
            tokens[key] = await tenant.acquire(key)

        await in_groups([live(f"live-{number}") for number in range(LIVE)])
        began = loop.now
        await in_groups([tenant.acquire(f"lapsing-{number}") for number in range(LAPSING)])
        assert loop.now - began < 1.0, "all leases must be acquired within one second"
        watch = Watch(leader, tenant.scope)
        assert watch.held == LIVE + LAPSING
        waited: list[int] = []  # entries between sending a renewal and applying it

        async def renew(key: str) -> None:
            asked_at = watch.entries
            await tenant.renew(key, tokens[key])
            waited.append(watch.entries - asked_at)

        for number in range(1, ROUNDS + 1):
            await asyncio.sleep(max(began + number * LEASE_S / 3 - loop.now, 0.0))
            await in_groups([renew(key) for key in tokens])
        assert watch.held == LIVE
        assert sum(watch.lapsed) == LAPSING
        assert max(watch.lapsed) <= SHARE
        # A renewal waits only for in-flight entries and other renewals, never for all the expiries.
        assert max(waited) <= MAX_IN_FLIGHT + AT_ONCE // MAX_ENTRY_OPERATIONS + 1, max(waited)
        await cluster.until(cluster.settled, 10, "all nodes are equal")
        cluster.check_log()

    simulate(scenario)
