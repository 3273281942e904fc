"""An operator of a simulated cluster, who sends membership requests as the HTTP layer would and sets up machines."""

from __future__ import annotations

import asyncio
import contextlib
import json
from typing import Any

from runstate_cluster.node import OutcomeUnknown, Unavailable
from runstate_statemachine.machine import Outcome
from runstate_statemachine.schema.log_entry import OPERATOR, encode_operation
from tests.cluster_simulation.harness.cluster import SimulatedCluster
from tests.cluster_simulation.harness.node import SimulatedNode
from tests.cluster_simulation.harness.requester import OPERATION_MS

REQUEST_S = 4.0
CHANGE_S = 20.0  # the time allowed for a whole change in a healthy cluster


class Operator:
    """The `request_*` methods send one request through a node, and return None if its outcome is unknown."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster

    async def request_add(self, through: str, node_id: str) -> Outcome | None:
        if not await self._catch_up(through):
            return None
        members = self.cluster[through].running.status().members
        peers = {member.id: member.peer_address for member in members if member.peer_address}
        address = self.cluster.address(node_id)
        return await self._propose(through, "cluster.add-member", nodeId=node_id, peerAddress=address, peers=peers)

    async def request_remove(self, through: str, node_id: str) -> Outcome | None:
        if not await self._catch_up(through):
            return None
        replica = self.cluster[through].running
        connected = {name: disk for name in replica.machine.member_ids() if (disk := replica.incarnation_of(name))}
        return await self._propose(through, "cluster.remove-member", nodeId=node_id, connected=connected)

    async def request_admit(self, through: str, node_id: str) -> Outcome | None:
        node = self.cluster[through]
        incarnation = node.running.incarnation_of(node_id) if node.begun else None
        if incarnation is None:
            return None
        return await self._propose(through, "cluster.admit-node", nodeId=node_id, incarnation=incarnation)

    async def _catch_up(self, through: str) -> bool:
        """Do a linearizable read on a node, and return whether it succeeded and the node still runs."""
        if self.cluster[through].begun:
            with contextlib.suppress(Unavailable):
                await self.cluster.read(through, REQUEST_S)
                return self.cluster[through].begun
        return False

    async def _propose(self, through: str, name: str, **arguments: Any) -> Outcome | None:
        deadline_ms = self.cluster[through].running.lease_now_ms() + OPERATION_MS
        operation = encode_operation(name, "", OPERATOR, deadline_ms, None, json.dumps(arguments).encode())
        try:
            return await self.cluster.propose(through, operation, REQUEST_S, urgent=True)
        except Unavailable, OutcomeUnknown:
            return None

    # ------------------------------------------------------------------ whole changes in a healthy cluster

    def set_up(self, node_id: str) -> SimulatedNode:
        """Give a machine an empty disk, and the current members as its `peers`. It is not started."""
        node = self.cluster.commission(node_id)
        node.wipe()
        node.peers = sorted({*self.cluster.members.current.ids, node_id})
        return node

    async def add(self, node_id: str) -> SimulatedNode:
        """Add a node with an empty disk, and wait until it knows that it is a voter."""
        assert_accepted(await self.request_add((await self.cluster.elected()).id, node_id))
        node = self.set_up(node_id)
        await node.start()
        await self.promoted(node)
        return node

    async def promoted(self, node: SimulatedNode) -> None:
        await self.cluster.until(lambda: node.begun and node.core.quorum.self_is_voter, CHANGE_S, f"{node.id} votes")

    async def remove(self, node_id: str) -> None:
        """Remove a member, and wait until it is dropped and the remaining voters have a leader."""
        await asyncio.sleep(0.2)  # a recently promoted voter may still be connecting
        assert_accepted(await self.request_remove((await self.cluster.elected()).id, node_id))
        await self.dropped(node_id)

    async def dropped(self, node_id: str) -> None:
        members = self.cluster.members
        await self.cluster.until(lambda: node_id not in members.current.ids, CHANGE_S, f"{node_id} is dropped")
        await self.cluster.elected(members.current.ids)

    async def exited(self, node_id: str) -> None:
        """Wait until a removed node has exited by itself, and take its machine out of service."""
        node = self.cluster[node_id]
        await self.cluster.until(lambda: node.removed and node.replica is None, CHANGE_S, f"{node_id} exits")
        self.cluster.decommission(node_id)


def assert_accepted(outcome: Outcome | None) -> None:
    assert outcome is not None, "the request has no outcome"
    assert outcome.status < 300, outcome.body
