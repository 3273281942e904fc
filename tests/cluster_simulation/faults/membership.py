"""Random membership changes, which an operator makes while the other faults are active.

The operator is impatient and sends requests that conflict, but never causes a loss that the cluster cannot survive:
a disk is destroyed only if the remaining voters have a quorum without it, whichever pending requests succeed.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine
from typing import Any

from runstate_statemachine.core.cluster_record import MEMBERS_MAX
from tests.cluster_simulation.faults.basic import Faults, Kind
from tests.cluster_simulation.harness.cluster import SimulatedCluster
from tests.cluster_simulation.harness.membership_history import Members
from tests.cluster_simulation.workloads.operator import Operator

# The greater ID of a pair dials, so new IDs sort below, between and above the initial ones.
NEW_IDS = ("a1", "a2", "n1b", "n2b", "n8", "z1", "z2")
PAUSES_S = (0.01, 0.1, 0.2, 0.5)
PATIENCE = 0.85  # the probability of waiting while a change is in progress or there is no leader
SETTLE_S = 60.0
EXIT_S = 15.0  # the time for a removed node to find out and exit
AT_CHANGE = "node {} as it first applies a change"


class MemberFaults(Faults):
    """Grows and shrinks the cluster towards a random size, which changes whenever it is reached."""

    def __init__(self, cluster: SimulatedCluster, name: str) -> None:
        super().__init__(cluster, name)
        self._operator = Operator(cluster)
        self._size = self.rng.randint(1, MEMBERS_MAX)
        self._requests: list[asyncio.Task[None]] = []
        self._removing: Counter[str] = Counter()  # removal requests that may still take effect
        self._trap: str | None = None
        cluster.members.watchers.append(self._on_change)

    def kinds(self) -> dict[str, Kind]:
        return {**self._additions(), **self._removals(), **self._others()}

    def _additions(self) -> dict[str, Kind]:
        return {
            "add requested: new ID": self.add_new,
            "add requested: removed ID, empty disk": lambda: self.add_again(wipe=True),
            "add requested: removed ID, old disk": lambda: self.add_again(wipe=False),
        }

    def _removals(self) -> dict[str, Kind]:
        return {
            "removal requested: leader": lambda: self.remove(self._is_leader),
            "removal requested: follower": lambda: self.remove(lambda name: not self._is_leader(name)),
            "removal requested: stopped member": lambda: self.remove(lambda name: not self.cluster[name].begun),
        }

    def _others(self) -> dict[str, Kind]:
        return {
            "removal requested: learner": lambda: self.remove(lambda name: name in self._members.learners),
            "membership requests sent at once": self.request_several,
            "disk lost between membership changes": self.lose_disk,
            "removed machine switched off": self.switch_off,
            **{AT_CHANGE.format(how): self._arm(how) for how in ("killed", "isolated", "paused")},
        }

    async def make(self, ends_at: float) -> None:
        """Make changes until the given time. They have their own pace, because each takes a second or more."""
        cluster, rng = self.cluster, self.rng
        mends = rng.choice((0.02, 0.1, 0.3))
        while cluster.loop.now < ends_at:
            await asyncio.sleep(rng.choice(PAUSES_S) * rng.uniform(0.5, 1.5))
            self._tend()
            if rng.random() < mends:
                await self._mend()
            if not (self._members.is_stable and cluster.leader()) and rng.random() < PATIENCE:
                continue
            while len(self._members.voters) == self._size:
                self._size = rng.randint(1, MEMBERS_MAX)
            towards = self._additions() if len(self._members.voters) < self._size else self._removals()
            kinds = rng.choice((towards, towards, towards, self._others(), self.kinds()))
            name = rng.choice(list(kinds))
            if kinds[name]() is not False:
                cluster.seen[name] += 1

    async def _mend(self) -> None:
        """Heal the links and start the members, because most changes need nearly all of them."""
        self.cluster.network.heal()
        for name in self._members.ids:
            await self.cluster[name].restart()

    @property
    def _members(self) -> Members:
        return self.cluster.members.current

    def _is_leader(self, node_id: str) -> bool:
        return self.cluster[node_id] is self.cluster.leader()

    def _send(self, request: Callable[[str], Coroutine[Any, Any, object]]) -> None:
        """Send a request through any node, and sometimes again through others, at once or as a retry."""

        async def send(through: str, delay_s: float) -> None:
            await asyncio.sleep(delay_s)
            await request(through)

        self._requests = [task for task in self._requests if not task.done()]
        for delay_s in self.rng.choice(((0.0,), (0.0,), (0.0, 0.0), (0.0, 0.002, 1.0))):
            through = self.rng.choice(self.cluster.ids if self.rng.random() < 0.2 else list(self._members.voters))
            self._requests.append(self.cluster.spawn(send(through, delay_s)))

    # ------------------------------------------------------------------ adding and removing

    def add_new(self) -> bool:
        unused = [name for name in NEW_IDS if name not in self.cluster.machines or not self.cluster[name].disk.records]
        return self._add([name for name in unused if name not in self._members.ids], wipe=True)

    def add_again(self, *, wipe: bool) -> bool:
        used = [name for name, node in self.cluster.machines.items() if node.disk.records]
        return self._add([name for name in used if name not in self._members.ids], wipe=wipe)

    def _add(self, candidates: list[str], *, wipe: bool) -> bool:
        """Request an addition. The node may be started before it is listed, or long after."""
        if not candidates:
            return False
        node_id = self.rng.choice(candidates)
        node = self._operator.set_up(node_id) if wipe else self.cluster.commission(node_id)
        if self.rng.random() < 0.5:
            self.cluster.spawn(node.restart())
        self._send(lambda through: self._operator.request_add(through, node_id))
        return True

    def remove(self, matches: Callable[[str], bool]) -> bool:
        candidates = [name for name in self._members.ids if matches(name)]
        if not candidates:
            return False
        node_id = self.rng.choice(candidates)

        async def request(through: str) -> None:
            if self._survives(self._lost_disks(), {node_id}):
                self._removing[node_id] += 1
                if await self._operator.request_remove(through, node_id) is not None:
                    self._removing[node_id] -= 1

        self._send(request)
        return True

    def request_several(self) -> None:
        for kind in self.rng.choices([*self._additions().values(), *self._removals().values()], k=3):
            kind()

    def switch_off(self) -> bool:
        others = [name for name in self.cluster.ids if name not in self._members.ids]
        if others:
            self.cluster.decommission(self.rng.choice(others))
        return bool(others)

    def _arm(self, how: str) -> Kind:
        """Arm a fault for the moment at which only one node, the leader, knows that a change is committed."""

        def arm() -> bool:
            self._trap = how
            return False

        return arm

    def _on_change(self, node_id: str, members: Members) -> None:
        cluster, before = self.cluster, self.cluster.members.lists[-2]
        if members.voters != before.voters:
            cluster.seen[f"voters changed from {len(before.voters)} to {len(members.voters)}"] += 1
        how, self._trap = self._trap, None
        if how is not None:
            cluster.seen[AT_CHANGE.format(how)] += 1
        if how == "isolated":
            cluster.partition(node_id)
        elif how == "paused":
            cluster[node_id].sleep(self.rng.uniform(0.3, 5.0))
        elif how == "killed":
            cluster[node_id].kill(self.rng)

    # ------------------------------------------------------------------ lost disks

    def lose_disk(self) -> bool:
        node_id = self.rng.choice(self._members.ids)
        if self._lost_disks() or not self._survives({node_id}, set()):
            return False
        self.cluster[node_id].wipe()
        return True

    def _lost_disks(self) -> set[str]:
        """Return the members that are listed with a disk that no longer exists, or may soon be."""
        members = self._members
        listed = {**members.voters, **members.learners}
        lost = {name for name, disk in listed.items() if disk not in (0, self.cluster[name].incarnation)}
        return lost | {name for name in members.learners if self.cluster[name].wiped_at >= members.index}

    def _survives(self, lost: set[str], removing: set[str]) -> bool:
        """Return whether a quorum remains without the `lost` disks, under any list that a voter may restart with."""
        if not lost:
            return True
        removed = (removing | set(+self._removing)) - lost
        known = [self.cluster[name].disk.commit_index for name in self._members.voters if name not in lost]
        lists = self.cluster.members.since(min(known, default=0))
        return all(len(members.voters.keys() - removed) > 2 * len(lost) for members in lists)

    def _tend(self) -> None:
        """Put every member's machine into service, and admit the disks that are not listed."""
        cluster, members = self.cluster, self._members
        for name in members.ids:
            node = cluster.commission(name)
            if not node.disk.records and not set(members.ids) <= set(node.peers) and self.rng.random() < 0.3:
                node.crash()
                node.peers = members.ids
        for name, disk in {**members.voters, **members.learners}.items():
            if disk not in (0, cluster[name].incarnation):
                self._send(lambda through, name=name: self._operator.request_admit(through, name))  # type: ignore[misc]

    # ------------------------------------------------------------------ after the faults

    def over(self) -> None:
        self._trap = None

    async def settle(self) -> None:
        """Check that the pending changes complete and the removed nodes exit. Only the members stay in service."""
        cluster = self.cluster
        await asyncio.gather(*self._requests)
        ends_at, stable_since, members = cluster.loop.now + SETTLE_S, cluster.loop.now, self._members
        while cluster.loop.now < stable_since + EXIT_S:
            self._tend()
            await self._mend()
            await asyncio.sleep(0.5)
            if self._members is not members or not members.is_stable or self._lost_disks() or not cluster.leader():
                stable_since, members = cluster.loop.now, self._members
                assert stable_since < ends_at, f"the members have not settled: {members}"
            elif cluster.loop.now > stable_since + 5 and not any(cluster[name].begun for name in self._outsiders()):
                break
        for name in self._outsiders():
            if cluster[name].begun:
                # No member contacts a removed node, so it must know one to find out.
                known = set(cluster[name].core.state.peer_ids).intersection(members.ids)
                assert not known, f"{name} was removed and knows {sorted(known)}, but still runs"
                cluster.seen["removed nodes that know no member"] += 1
            cluster.decommission(name)

    def _outsiders(self) -> list[str]:
        return [name for name in self.cluster.ids if name not in self._members.ids]
