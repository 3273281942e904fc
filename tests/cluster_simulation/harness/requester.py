"""Send requests to a simulated cluster as the HTTP layer would, in a dedicated space and run."""

from __future__ import annotations

import asyncio
import json
import random
from base64 import b64encode
from typing import Any

from runstate_cluster.node import OutcomeUnknown, Unavailable
from runstate_statemachine.core.declarations import OPERATIONS
from runstate_statemachine.machine import Outcome
from runstate_statemachine.schema.log_entry import OPERATOR, Idempotency, encode_operation
from tests.cluster_simulation.harness.cluster import SimulatedCluster

ACTOR = bytes(32)  # identifies the only API key
OPERATION_MS = 10_000  # the same timeout as in the HTTP layer


class Requester:
    """Sends requests until `ends_at`. `scope` is the run's ID, or "" before the run exists."""

    def __init__(self, cluster: SimulatedCluster, ends_at: float = float("inf")) -> None:
        self.cluster = cluster
        self.ends_at = ends_at
        self.space = ""
        self.scope = ""

    @property
    def on(self) -> bool:
        return self.cluster.loop.now < self.ends_at

    async def prepare(self) -> None:
        """Create the space, its API key and the run."""
        rng = random.Random(f"{self.cluster.seed} work")
        node_id = rng.choice(self.cluster.ids)
        space = await self.ask(rng, node_id, "spaces.create", "space", name="work")
        if space is not None:
            space_id = json.loads(space.body)["id"]
            permissions = ["read", "resource_config", "work"]
            made = {"spaceId": space_id, "name": "key", "hash": b64encode(ACTOR).decode(), "permissions": permissions}
            keyed = await self.ask(rng, node_id, "spaces.create-key", "key", **made)
            assert keyed is None or keyed.status == 201, keyed
            self.space = space_id
            joined = await self.ask(rng, node_id, "runs.join", "join", name="run")
            if joined is not None:
                self.scope = json.loads(joined.body)["id"]

    async def ask(
        self, rng: random.Random, node_id: str, name: str, key: str | None = None, /, **arguments: Any
    ) -> Outcome | None:
        """Send a request, and return None if the outcome is unknown. With an idempotency key, retry on any node."""
        operator = name.startswith("spaces.")
        idempotency: Idempotency | None = None if key is None else (key, b"the same")
        while self.on:
            node = self.cluster[node_id]
            if node.begun:
                deadline_ms = node.running.lease_now_ms() + OPERATION_MS
                operation = encode_operation(
                    name,
                    "" if operator else self.space,
                    OPERATOR if operator else ACTOR,
                    deadline_ms,
                    idempotency,
                    json.dumps(arguments).encode(),
                )
                urgent = OPERATIONS[name].urgent
                try:
                    outcome = await self.cluster.propose(node_id, operation, rng.uniform(0.05, 4.0), urgent=urgent)
                except Unavailable, OutcomeUnknown:
                    pass
                else:
                    if outcome.code != "UNAVAILABLE":  # UNAVAILABLE: it timed out before it was applied
                        return outcome
            if key is None:
                return None
            await asyncio.sleep(0.05)
            node_id = rng.choice(self.cluster.ids)
        return None
