"""Let a node with an empty disk find its cluster, as `runstate_cluster.bootstrap.genesis.await_genesis` does."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass
from functools import partial
from typing import Any

from runstate_cluster.bootstrap.genesis import _DISCOVERY_SECONDS, _adopt_genesis
from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.runtime.interfaces import LogRecord, MemberList
from tests.cluster_simulation.harness.disk import Disk
from tests.cluster_simulation.harness.network import Network
from tests.cluster_simulation.harness.transport import SimulatedTransport


@dataclass
class _Directory:
    """The part of `DataDirectory` that a joining node uses."""

    disk: Disk
    incarnation: int
    genesis: LogRecord

    def join(self, entry: bytes, cluster_id: str, joined_index: int) -> None:
        self.disk.records, self.disk.term, self.disk.commit_index = [self.genesis], 1, 1
        self.disk.joined_index = joined_index


async def join(network: Network, config: NodeConfig, disk: Disk, incarnation: int, genesis: LogRecord) -> None:
    """Poll the configured peers until one lists this node, however stale its list is, and then create the WAL."""
    directory: Any = _Directory(disk, incarnation, genesis)
    while True:
        await asyncio.sleep(_DISCOVERY_SECONDS)
        for name in sorted(config.peers.keys() - {config.id}):
            response: asyncio.Future[MemberList | None] = network.loop.create_future()
            network.request(config.id, name, SimulatedTransport.member_list, partial(_resolve, response))
            if (members := await response) is not None:
                with contextlib.suppress(ValueError):
                    _adopt_genesis(config, directory, genesis[0][1:], "simulated", members)
                    return


def _resolve(response: asyncio.Future[MemberList | None], members: MemberList | None) -> None:
    if not response.cancelled():
        response.set_result(members)
