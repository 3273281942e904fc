"""Named faults of processes, links, disks and clocks.

Each kind of fault is a function that injects it once at a random target, or returns False if there is no target.
Transient faults heal on a timer. The others last until `over` is called.
"""

from __future__ import annotations

import asyncio
import errno
import os
import random
from collections.abc import Callable
from typing import TypeAlias

from tests.cluster_simulation.harness.cluster import SimulatedCluster
from tests.cluster_simulation.harness.node import SimulatedNode

Kind: TypeAlias = Callable[[], object]

HOUR_MS = 3_600_000
YEARS_MS = 75 * 365 * 24 * HOUR_MS
STILL_S = ((0.1, 0.6), (0.4, 3.0), (3.0, 15.0))
DISK_FULL = os.strerror(errno.ENOSPC)
DISK_BROKEN = os.strerror(errno.EIO)
# Acceptable reasons for a node to exit while faults are active.
ENDS = (DISK_FULL, DISK_BROKEN, "an earlier sync failed", "a WAL sync has hung", "disk_stop_mib", "was rolled back")


class Faults:
    """Base class for a family of faults. `name` selects its random stream within the seed."""

    def __init__(self, cluster: SimulatedCluster, name: str) -> None:
        self.cluster = cluster
        self.rng = random.Random(f"{cluster.seed} {name}")

    def kinds(self) -> dict[str, Kind]:
        raise NotImplementedError

    def over(self) -> None:
        """Heal all faults of this family."""

    def running(self) -> SimulatedNode | None:
        """Choose a running node that is not paused, often the leader."""
        leader = self.cluster.leader()
        if leader is not None and self.rng.random() < 0.4:
            return leader
        awake = [node for node in self.cluster.nodes.values() if node.awake]
        return self.rng.choice(awake) if awake else None

    def pair(self) -> tuple[str, str]:
        ids = self.cluster.ids
        a, b = self.rng.sample(ids, 2) if len(ids) > 1 else ids * 2
        return a, b


class ProcessFaults(Faults):
    def kinds(self) -> dict[str, Kind]:
        return {
            "process killed": self.kill,
            "power lost at one node": lambda: self.kill(self.rng),
            "power lost everywhere": self.power_loss,
            "process stopped by SIGTERM": self.stop,
            "process paused": lambda: self.pause(suspended=False),
            "machine suspended": lambda: self.pause(suspended=True),
            "all machines suspended": self.suspend_all,
            "machine suspended for two hours": self.suspend_for_long,
        }

    def kill(self, power: random.Random | None = None) -> bool:
        node = self.running()
        if node is not None:
            node.crash(power)
        return node is not None

    def power_loss(self) -> None:
        for node in self.cluster.nodes.values():
            node.crash(self.rng)

    def stop(self) -> bool:
        """Stop a node gracefully. Nodes that are already stopping are skipped, because a second signal kills."""
        node = self.running()
        if node is None or node.working:
            return False
        self.cluster.spawn(node.stop())
        return True

    def pause(self, *, suspended: bool) -> bool:
        node = self.running()
        if node is not None:
            node.sleep(self.rng.uniform(*self.rng.choice(STILL_S)), suspended=suspended)
        return node is not None

    def suspend_for_long(self) -> bool:
        node = self.running()
        if node is not None:
            node.sleep(7_200.0, suspended=True)
        return node is not None

    def suspend_all(self) -> None:
        seconds = self.rng.choice((0.4, 3.0, 15.0, 7_200.0))
        for node in self.cluster.nodes.values():
            if node.awake:
                node.sleep(seconds * self.rng.uniform(0.999, 1.001), suspended=True)


class LinkFaults(Faults):
    def kinds(self) -> dict[str, Kind]:
        network = self.cluster.network
        return {
            "node isolated": lambda: network.isolate(self.rng.choice(self.cluster.ids)),
            "leader isolated": self.isolate_leader,
            "link cut both ways": self.cut,
            "link cut one way": lambda: network.block(*self.pair()),
            "connection reset": lambda: network.break_link(*self.pair()),
            "connection half open": lambda: network.half_open(*self.pair()),
            "connection dead": lambda: network.deaden(*self.pair()),
            "link slow": self.slow,
        }

    def isolate_leader(self) -> bool:
        leader = self.cluster.leader()
        if leader is not None:
            self.cluster.network.isolate(leader.id)
        return leader is not None

    def cut(self) -> None:
        a, b = self.pair()
        self.cluster.network.block(a, b)
        self.cluster.network.block(b, a)

    def slow(self) -> None:
        self.cluster.network.slow[self.pair()] = self.rng.choice(((0.01, 0.05), (0.05, 0.3), (0.3, 1.5)))

    def over(self) -> None:
        self.cluster.network.heal()


class DiskFaults(Faults):
    def kinds(self) -> dict[str, Kind]:
        return {
            "sync failed": self.fail,
            "image not written": self.fail_image,
            "no space": self.full,
            "space low": self.low,
            "sync hung": self.hang,
            "disk slow": self.slow,
            "last write torn": self.tear,
        }

    def _disk_node(self) -> SimulatedNode:
        return self.running() or self.cluster[self.rng.choice(self.cluster.ids)]

    def fail(self) -> None:
        """Fail the next transaction. The node must exit without sending anything."""
        disk = self._disk_node().disk

        def refuse() -> None:
            disk.fault = lambda: None
            raise OSError(errno.EIO, DISK_BROKEN)

        disk.fault = refuse

    def fail_image(self) -> None:
        """Fail the next snapshot write."""
        disk = self._disk_node().disk

        def refuse(what: str) -> None:
            if what.startswith("before") and what != "before journal":
                disk.passed = lambda what: None
                raise OSError(errno.EIO, DISK_BROKEN)

        disk.passed = refuse

    def full(self) -> None:
        """Fail all transactions for lack of space for a while, even across restarts."""
        disk = self._disk_node().disk
        ends_at = self.cluster.loop.now + self.rng.uniform(0.2, 3.0)

        def refuse() -> None:
            if self.cluster.loop.now < ends_at:
                raise OSError(errno.ENOSPC, DISK_FULL)
            disk.fault = lambda: None

        disk.fault = refuse

    def low(self) -> None:
        """Reduce free space until the node rejects new work or exits."""
        self._disk_node().disk.free_bytes = self.rng.choice((100 << 20, 1 << 20, 1 << 40))

    def hang(self) -> None:
        """Make the next sync hang forever."""
        disk = self._disk_node().disk

        def never() -> float:
            disk.takes_s = lambda: 0.0
            return 1e9

        disk.takes_s = never

    def slow(self) -> None:
        mean_s = self.rng.choice((0.0, 0.002, 0.02, 0.1, 0.5))
        self._disk_node().disk.takes_s = lambda: min(self.rng.expovariate(1 / mean_s), 4.0) if mean_s else 0.0

    def tear(self) -> None:
        """Kill the process during a write, which may or may not survive."""
        node = self._disk_node()
        left = self.rng.choice((1, 2, 3, 5, 8))

        def passed(what: str) -> None:
            nonlocal left
            left -= 1
            if not left:
                node.disk.passed = lambda what: None
                node.kill(self.rng if self.rng.random() < 0.5 else None)

        node.disk.passed = passed

    def over(self) -> None:
        for node in self.cluster.machines.values():
            disk = node.disk
            disk.fault, disk.passed, disk.takes_s = lambda: None, lambda what: None, lambda: 0.0
            disk.free_bytes = 1 << 40


class ClockFaults(Faults):
    """Wall clocks are wrong on a fixed minority of the machines. Monotonic clocks drift on all of them.

    If the members change, any machine can become the majority, so all wall clocks are right.
    """

    def __init__(self, cluster: SimulatedCluster, name: str) -> None:
        super().__init__(cluster, name)
        self.bad = [] if cluster.elastic else self.rng.sample(cluster.ids, (len(cluster.ids) - 1) // 2)
        self._at_election: list[int] = []  # clock steps to inject during the next elections
        cluster.network.watchers.append(self._watch)

    def kinds(self) -> dict[str, Kind]:
        steps = {"+1 h": HOUR_MS, "-1 h": -HOUR_MS, "+75 years": YEARS_MS, "+0.5 s": 500, "right": 0}
        now = {f"wall clock {name}": lambda step=step: self.step(step) for name, step in steps.items()}  # type: ignore[misc]
        later = {
            f"wall clock {name} at an election": lambda step=step: self._at_election.append(step)  # type: ignore[misc]
            for name, step in steps.items()
        }
        return {**(now | later if self.bad else {}), "monotonic clock fast or slow": self.drift}

    def step(self, step_ms: int) -> None:
        if self.bad:
            self.cluster[self.rng.choice(self.bad)].clocks.skew_ms = step_ms

    def drift(self) -> None:
        clocks = self.cluster[self.rng.choice(self.cluster.ids)].clocks
        if not clocks.stand_still:
            clocks.run_at(1.0 + self.rng.choice((0.0, 0.0005, -0.0005, 0.01, -0.01)))

    def _watch(self, sender: str, receiver: str, message: dict[str, object]) -> None:
        if self._at_election and message["type"] in ("request_vote", "vote"):
            step = self._at_election.pop()
            node_id = sender if sender in self.bad else self.rng.choice(self.bad)
            self.cluster[node_id].clocks.skew_ms = step

    def over(self) -> None:
        self._at_election.clear()
        for node in self.cluster.machines.values():
            node.clocks.skew_ms = 0
            if not node.clocks.stand_still:
                node.clocks.run_at(1.0)


async def awake(cluster: SimulatedCluster) -> None:
    """Wait until all pauses and disk hangs have ended, which they do on a timer."""
    while cluster.network.paused:
        await asyncio.sleep(0.05)
