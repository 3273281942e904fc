"""Choose a seed's kinds and rates of faults, inject them, and finally heal them all.

Each seed uses only some kinds, because a frequent fault hides the effects of the others.
"""

from __future__ import annotations

import asyncio
import random

from runstate_cluster.replica.disk_monitor import POLL_S
from tests.cluster_simulation.faults.basic import (
    ENDS,
    ClockFaults,
    DiskFaults,
    Faults,
    LinkFaults,
    ProcessFaults,
    awake,
)
from tests.cluster_simulation.faults.disks import Replacement
from tests.cluster_simulation.faults.frames import FrameFaults
from tests.cluster_simulation.faults.leaders import LeaderFaults
from tests.cluster_simulation.faults.membership import MemberFaults
from tests.cluster_simulation.harness.cluster import SimulatedCluster

PAUSES_S = (0.003, 0.05, 0.2, 0.8, 2.0)
ELASTIC_PACES = (1.0, 2.0, 4.0)  # factors for the pauses; a membership change needs a leader for a second or more
# These faults get a lower weight, because they would otherwise hide most others.
RARE = ("all machines suspended", "power lost everywhere", "sync hung", "no space", "disk replaced by an empty one")

SELDOM = {"machine suspended for two hours": 0.05}  # fraction of eligible seeds; the whole run waits for it


class FaultSchedule:
    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.rng = random.Random(f"{cluster.seed} trouble")
        self.replacement = Replacement(cluster, "disks")
        self.members = MemberFaults(cluster, "members")
        self.parts: list[Faults] = [
            ProcessFaults(cluster, "processes"),
            LinkFaults(cluster, "links"),
            FrameFaults(cluster, "frames"),
            DiskFaults(cluster, "disk faults"),
            ClockFaults(cluster, "clocks"),
            LeaderFaults(cluster, "leaders"),
            self.replacement,
            self.members,
        ]
        # Membership changes have their own schedule, which also loses disks. A new member cannot detect a rollback.
        skipped = (self.members, self.replacement) if cluster.elastic else (self.members,)
        kinds = {name: kind for part in self.parts if part not in skipped for name, kind in part.kinds().items()}
        share = self.rng.choice((0.2, 0.5, 1.0))
        self.kinds = {name: kind for name, kind in kinds.items() if self.rng.random() < share * SELDOM.get(name, 1.0)}
        self.weights = [self.rng.choice((1, 1, 2, 4)) * (0.2 if name in RARE else 1.0) for name in self.kinds]
        self.mends = self.rng.choice((0.2, 0.5))  # probability of healing faults at each step
        self.pace = self.rng.choice(ELASTIC_PACES) if cluster.elastic else 1.0
        for name in [*kinds, *self.members.kinds()]:
            cluster.seen[name] += 0

    async def make(self, ends_at: float) -> None:
        cluster, rng = self.cluster, self.rng
        changes = [cluster.spawn(self.members.make(ends_at))] if cluster.elastic else []
        while cluster.loop.now < ends_at:
            await asyncio.sleep(self.pace * rng.choice(PAUSES_S) * rng.uniform(0.5, 1.5))
            if self.kinds:
                name = rng.choices(list(self.kinds), self.weights)[0]
                if self.kinds[name]() is not False:
                    cluster.seen[name] += 1
            if rng.random() < self.mends:
                await self.start_all()
            if rng.random() < self.mends / 2:
                cluster.network.heal()
                cluster.seen["links healed"] += 1
        await asyncio.gather(*changes)

    async def start_all(self) -> None:
        for node in list(self.cluster.nodes.values()):
            await node.restart()

    async def over(self) -> None:
        """Heal all faults, start the stopped nodes, admit those with an empty disk and complete membership changes."""
        cluster = self.cluster
        for part in self.parts:
            part.over()
        await awake(cluster)
        await cluster.until(
            lambda: not any(node.working for node in cluster.nodes.values()), 20, "nobody stops any more"
        )
        for part in self.parts:
            part.over()
        await self.start_all()
        await asyncio.sleep(POLL_S + 1.0)  # until all nodes know that every disk has free space
        await cluster.until(lambda: self.replacement.idle, 60, "who has an empty disk is admitted")
        if cluster.elastic:
            await self.members.settle()
        unexpected = [(n, reason) for n, reason in cluster.ends if not any(known in reason for known in ENDS)]
        assert not unexpected, unexpected
