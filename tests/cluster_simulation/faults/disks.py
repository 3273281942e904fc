"""Faults that replace a node's disk with an empty one, or roll it back to an older copy.

A node with an empty disk is admitted as an operator would do it. A rolled-back disk is detected by a peer that saw a
later boot, and is then replaced with an empty one.
"""

from __future__ import annotations

import asyncio
import contextlib
import json

from runstate_cluster.node import OutcomeUnknown, Unavailable
from runstate_statemachine.schema.log_entry import OPERATOR, encode_operation
from tests.cluster_simulation.faults.basic import Faults, Kind
from tests.cluster_simulation.harness.cluster import SimulatedCluster
from tests.cluster_simulation.harness.disk import Disk
from tests.cluster_simulation.harness.node import SimulatedNode

COPIED_EVERY_S = 1.0


class Replacement(Faults):
    """Replaces one disk at a time, and keeps an older copy of each node's disk for rollbacks."""

    def __init__(self, cluster: SimulatedCluster, name: str) -> None:
        super().__init__(cluster, name)
        self._at_work: asyncio.Task[None] | None = None
        self._copies: dict[str, tuple[int, Disk]] = {}  # by node: (incarnation, disk)

    def kinds(self) -> dict[str, Kind]:
        return {"disk replaced by an empty one": self.replace, "disk replaced by an older copy": self.put_back}

    @property
    def idle(self) -> bool:
        return self._at_work is None or self._at_work.done()

    def replace(self) -> bool:
        if not self.idle:
            return False
        node = self.cluster[self.rng.choice(self.cluster.ids)]
        node.wipe()
        self._at_work = self.cluster.spawn(self._admit(node))
        return True

    async def _admit(self, node: SimulatedNode) -> None:
        """Admit the node, retrying until it succeeds, as an operator would."""
        cluster = self.cluster
        arguments = json.dumps({"nodeId": node.id, "incarnation": node.incarnation}).encode()
        operation = encode_operation("cluster.admit-node", "", OPERATOR, 0, None, arguments)
        counts = False
        while not counts:
            await asyncio.sleep(0.2)
            through = cluster[self.rng.choice(cluster.ids)]
            if through.begun and through is not node:
                with contextlib.suppress(Unavailable, OutcomeUnknown):
                    outcome = await through.running.propose(operation, urgent=True, deadline=cluster.loop.now + 2.0)
                    assert outcome.status < 300, outcome.body
                    counts = json.loads(outcome.body)["counts"]
        cluster.seen["node admitted with an empty disk"] += 1

    # ------------------------------------------------------------------ disk rollback

    def put_back(self) -> bool:
        """Copy a disk, or roll it back to a copy if all peers have seen a later boot of its node.

        A rollback is detected only if a peer saw a later boot (`runstate_cluster.transport.rollback_detection`).
        """
        if not self.idle:
            return False
        node = self.cluster[self.rng.choice(self.cluster.ids)]
        incarnation, copy = self._copies.get(node.id, (0, None))
        if copy is None or incarnation != node.incarnation or self.rng.random() < 0.2:
            self._copies[node.id] = (node.incarnation, node.disk.copy())
            return False
        if not all(self._has_met(peer, node, copy) for peer in self.cluster.nodes.values() if peer is not node):
            return False
        node.crash()
        node.disk = self._copies.pop(node.id)[1]
        self._at_work = self.cluster.spawn(self._found_out(node))
        return True

    @staticmethod
    def _has_met(peer: SimulatedNode, node: SimulatedNode, copy: Disk) -> bool:
        met = peer.disk.met.get(node.id)
        return met is not None and met.incarnation == node.incarnation and met.id in node.disk.lives[len(copy.lives) :]

    async def _found_out(self, node: SimulatedNode) -> None:
        """Keep restarting the node until a peer reports the rollback, then give it an empty disk."""
        while node.disk.condemned is None:
            await asyncio.sleep(0.2)
            if node.replica is None:
                await node.start()
        self.cluster.seen["older copy of a disk told"] += 1
        node.wipe()
        await node.start()
        await self._admit(node)
