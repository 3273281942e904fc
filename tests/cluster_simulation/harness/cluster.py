"""Several real nodes in one process, on a simulated network, disks and clocks, with invariant checks.

The seed determines everything. Each node is a complete `Replica`; only the interfaces in
`runstate_cluster.runtime.interfaces` are simulated.
"""

import asyncio
import itertools
import json
import random
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Sequence
from pathlib import Path
from typing import Any, TypeVar

from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.node import OutcomeUnknown, Unavailable
from runstate_cluster.raft.state import ENTRY
from runstate_cluster.runtime.interfaces import LogRecord, Message
from runstate_cluster.storage.snapshot_settings import SnapshotSettings
from runstate_statemachine.machine import Outcome
from runstate_statemachine.schema.log_entry import (
    OPERATOR,
    decode_entry,
    decode_operation,
    encode_operation,
    genesis_entry,
)
from runstate_statemachine.store.snapshot import content_of
from tests.cluster_simulation.harness.clocks import WALL_MS, SimulatedClocks
from tests.cluster_simulation.harness.disk import Disk
from tests.cluster_simulation.harness.history import History
from tests.cluster_simulation.harness.membership_history import MemberHistory
from tests.cluster_simulation.harness.network import Network
from tests.cluster_simulation.harness.node import SimulatedNode
from tests.cluster_simulation.harness.virtual_loop import VirtualLoop

__all__ = [
    "ELECTION_TIMEOUT_MS",
    "WALL_MS",
    "SimulatedClocks",
    "SimulatedCluster",
    "SimulatedNode",
    "attempt",
    "simulate",
]

T = TypeVar("T")

HEARTBEAT_MS = 50
ELECTION_TIMEOUT_MS = (300, 600)
WRITE = "organizations.create"  # the operation that simulated clients use for writes


class SimulatedCluster:
    """Nodes n1, n2, … with a common genesis, and the invariant checks that run continuously on them.

    Attributes:
        nodes: The machines in service, which faults and clients use. `ids` lists them.
        machines: All machines, including those that were taken out of service.
        slowdown: The factor on the heartbeat interval and the election timeouts of nodes that start from now on.
        elastic: Whether the random faults add and remove members.
    """

    def __init__(self, loop: VirtualLoop, seed: int, size: int = 3, limits: SnapshotSettings | None = None) -> None:
        self.loop = loop
        self.limits = limits or SnapshotSettings()
        self.seed = seed
        self.rng = random.Random(seed)
        self.network = Network(random.Random(f"{seed} network"))
        self.ids = [f"n{number}" for number in range(1, size + 1)]
        incarnations = {node_id: 1000 + number for number, node_id in enumerate(self.ids)}
        genesis = genesis_entry("simulated", incarnations, WALL_MS, bytes(16))
        self.genesis: LogRecord = (bytes((ENTRY,)) + genesis, 1, 1)
        self.nodes = {
            node_id: SimulatedNode(self, node_id, incarnations[node_id], Disk.with_genesis(genesis))
            for node_id in self.ids
        }
        self.machines = dict(self.nodes)
        self.members = MemberHistory(incarnations)
        self.incarnations = itertools.count(5_000)  # for empty disks
        self.slowdown = 1
        self.elastic = False
        self._ports = {node_id: 10 + place for place, node_id in enumerate(self.ids)}
        self.leaders: dict[int, str] = {}  # the leader of every term so far
        self.applied: dict[int, bytes] = {}  # the chain digest at every index so far
        self.history: dict[int, LogRecord] = {}  # every entry that any node applied
        self.installs = 0
        self.acknowledged: list[bytes] = []
        self.answers = History()
        self.refused: list[bytes] = []  # reported to their callers as definitely not applied
        self.may_end: set[str] = set()  # nodes that the test expects to exit
        self.ends: list[tuple[str, str]] = []  # (node, reason)
        self.seen: Counter[str] = Counter()  # event counts by name
        self._proposed: set[tuple[int, int]] = set()  # (session, sequence)
        self.network.watchers.append(self._watch_message)

    def __getitem__(self, node_id: str) -> SimulatedNode:
        return self.machines[node_id]

    def begin_at_level(self, level: int) -> None:
        """Give the nodes the genesis entry of an older release. Call this before they start."""
        entry = genesis_entry("simulated", self.members.current.voters, WALL_MS, bytes(16), feature_level=level)
        for node in self.nodes.values():
            node.disk = Disk.with_genesis(entry)
        self.genesis = self["n1"].disk.records[0]

    def commission(self, node_id: str) -> SimulatedNode:
        """Put a machine into service, without starting it. A new one has an empty disk."""
        if node_id not in self.machines:
            self.machines[node_id] = SimulatedNode(self, node_id, next(self.incarnations), Disk())
        if node_id not in self.nodes:
            self.nodes[node_id] = self[node_id]
            self.ids.append(node_id)
        return self[node_id]

    def decommission(self, node_id: str) -> None:
        """Switch a machine off, and keep its disk."""
        self.nodes.pop(node_id).crash()
        self.ids.remove(node_id)

    def address(self, node_id: str) -> str:
        return f"127.0.0.1:{self._ports.setdefault(node_id, 10 + len(self._ports))}"

    def config(self, node_id: str) -> NodeConfig:
        return NodeConfig(
            id=node_id,
            listen="127.0.0.1:1",
            advertise=f"http://{node_id}.test",
            peers={peer: self.address(peer) for peer in self[node_id].peers},
            data=Path("/nowhere"),
            max_feature_level=self[node_id].max_feature_level,
            heartbeat_ms=HEARTBEAT_MS * self.slowdown,
            election_timeout_ms=(ELECTION_TIMEOUT_MS[0] * self.slowdown, ELECTION_TIMEOUT_MS[1] * self.slowdown),
        )

    # ------------------------------------------------------------------ invariants

    def watch(self, node: SimulatedNode) -> None:
        def applied(index: int, _: object) -> None:
            compare(index)
            assert node.disk.records[-1][1] >= index, (
                f"{node.id} applied entry {index} before it was durable on that node"
            )
            record = node.core.state.records(index, 1, 1)[0]
            is_first = index not in self.history
            assert self.history.setdefault(index, record) == record, f"{node.id} has a different entry at index {index}"
            if is_first:
                self.members.on_committed(node.id, index, node.running.machine)

        def jumped(index: int) -> None:
            self.installs += 1
            compare(node.running.machine.index)

        def compare(index: int) -> None:
            chain = node.running.machine.chain
            assert self.applied.setdefault(index, chain) == chain, f"{node.id} differs after entry {index}"

        node.running.subscribe(applied)
        node.running.subscribe_jumps(jumped)

    def _watch_message(self, sender: str, receiver: str, message: Message) -> None:
        disk = self[sender].disk
        match message["type"]:
            case "append_entries":
                leader = self.leaders.setdefault(message["term"], sender)
                assert leader == sender, f"term {message['term']} has the leaders {leader} and {sender}"
            case "propose":
                copies = {(message["session"], sequence) for sequence, _, _ in message["operations"]}
                self.seen["operations sent again"] += len(copies & self._proposed)
                self._proposed |= copies
            case "appended":
                assert disk.term == message["term"]
                assert not message["success"] or disk.records[-1][1] >= message["match_index"]
            case "vote":
                assert disk.term == message["term"]
                assert not message["granted"] or disk.vote == receiver
            case "request_vote":
                assert (disk.term, disk.vote) == (message["term"], sender)

    # ------------------------------------------------------------------ actions and waits

    def spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine in the background. An exception from it fails the run."""

        def ended(task: asyncio.Task[T]) -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                self.loop.call_exception_handler({"message": "a task failed", "exception": error})

        task = self.loop.create_task(work)
        task.add_done_callback(ended)
        return task

    async def start(self) -> None:
        for node in self.nodes.values():
            await node.start()

    def partition(self, *group: str) -> None:
        """Cut all links between these machines and the others, whether or not they are running."""
        for inside, outside in itertools.product(group, self.machines.keys() - group):
            self.network.blocked |= {(inside, outside), (outside, inside)}

    async def until(self, condition: Callable[[], bool], seconds: float = 10.0, what: str = "") -> None:
        """Let virtual time pass until the condition holds. It is checked within a millisecond of every event."""
        ends_at = self.loop.now + seconds
        while not condition():
            assert self.loop.now < ends_at, f"not within {seconds} s: {what or condition}"
            await asyncio.sleep(self.loop.idle_s + 0.001)

    @property
    def alive(self) -> list[SimulatedNode]:
        return [node for node in self.nodes.values() if node.replica is not None and node.id not in self.network.paused]

    def leader(self) -> SimulatedNode | None:
        """Return the leader of the highest term, if it has applied its no-op."""
        leaders = [n for n in self.alive if n.running._raft is not None and n.core.is_active_leader()]
        return max(leaders, key=lambda node: node.core.state.term, default=None)

    async def elected(self, among: Sequence[str] = (), seconds: float = 10.0) -> SimulatedNode:
        """Wait until one of the given nodes is the leader."""

        def found() -> bool:
            leader = self.leader()
            return leader is not None and (not among or leader.id in among)

        await self.until(found, seconds, "a leader")
        leader = self.leader()
        assert leader is not None
        return leader

    def settled(self) -> bool:
        """Return whether all nodes are running and have applied the same complete log."""
        if len(self.alive) < len(self.nodes) or any(node.running._raft is None for node in self.alive):
            return False
        states = {
            (n.core.state.applied_index, n.core.state.last_index, n.core.state.term, n.running.machine.chain)
            for n in self.alive
        }
        return len(states) == 1 and all(n.core.state.applied_index == n.core.state.last_index for n in self.alive)

    # ------------------------------------------------------------------ workload

    @property
    def client_homes(self) -> list[str]:
        """The nodes that random clients are named after. See `node_for`."""
        return ["n1", "n2", "n3"] if self.elastic else self.ids

    def node_for(self, home: str, rng: random.Random) -> str:
        """Return the node for a client's next request: its home, or any node if the members change."""
        return rng.choice(self.ids) if self.elastic else home

    async def propose(self, node_id: str, operation: bytes, seconds: float = 8.0, *, urgent: bool = False) -> Outcome:
        """Propose an operation through this node, and record and check its outcome."""
        node, asked_behind = self[node_id], self.answers.index
        life = node.life
        outcome = await node.running.propose(operation, urgent=urgent, deadline=self.loop.now + seconds)
        if life.done():
            raise OutcomeUnknown("the process was gone before it could answer")
        self.answers.tell(operation, asked_behind, outcome)
        return outcome

    async def write(self, node_id: str, name: bytes, seconds: float = 8.0) -> Outcome:
        """Propose a named write, and record whether it was acknowledged or rejected."""
        try:
            outcome = await self.propose(node_id, self.operation(name), seconds)
        except Unavailable:
            self.refused.append(name)
            raise
        assert outcome.status == 201
        self.acknowledged.append(name)
        return outcome

    async def read(self, node_id: str, seconds: float = 8.0) -> int:
        """Do a linearizable read on this node, and check that it includes all earlier acknowledged writes."""
        before = self.answers.index
        index = await self[node_id].running.read(self.loop.now + seconds)
        assert index >= before, f"a read at {node_id} saw {index}, but {before} was acknowledged before it began"
        return index

    @staticmethod
    def operation(name: bytes) -> bytes:
        """Build an operation that changes the state and can be found in the log by its name."""
        return encode_operation(WRITE, "", OPERATOR, 0, None, b'{"name":"%s"}' % name)

    def log(self, node_id: str) -> list[tuple[int, bytes]]:
        """Return (term, command) for each entry on this node's disk."""
        return [(term, command) for command, _, term in self[node_id].disk.records]

    def written(self, node_id: str) -> list[bytes]:
        """The names of the operations in the log on this node's disk, in order."""
        return _names_in(self[node_id].disk.records)

    def check_log(self) -> None:
        """Check that the settled nodes agree, and that each acknowledged write is in the log exactly once."""
        for node in self.nodes.values():
            entries = [record for record in node.disk.records if record[0][0] == ENTRY]
            assert all(self.history[record[1]] == record for record in entries), f"the log of {node.id} differs"
            assert node.disk.records[-1][1] == node.core.state.last_index
            digest = content_of(node.running.machine.store).digest
            assert digest == content_of(self[self.ids[0]].running.machine.store).digest, (
                f"{node.id} has different records"
            )
        names = _names_in(record for _, record in sorted(self.history.items()))
        assert len(names) == len(set(names)), "an operation is in the log twice"
        lost = set(self.acknowledged) - set(names)
        assert not lost, f"acknowledged and lost: {sorted(lost)[:5]}"
        assert len(self.acknowledged) == len(set(self.acknowledged))
        replayed = self.answers.check(self.history)
        assert content_of(replayed.store).digest == digest, (
            "replaying the log gives a different state than the nodes have"
        )
        wrong = set(self.refused) & set(names)
        assert not wrong, f"rejected but applied: {sorted(wrong)[:5]}"

    def close(self) -> None:
        for node in self.nodes.values():
            node.crash()
        self.network.close()


def simulate(
    scenario: Callable[[SimulatedCluster], Coroutine[Any, Any, T]],
    seed: int = 1,
    size: int = 3,
    start: bool = True,
    limits: SnapshotSettings | None = None,
    slowdown: int = 1,
) -> T:
    """Run a scenario on a new cluster in virtual time. By default, the nodes are started first.

    Heartbeats are most of an idle cluster's cost. A scenario that waits for minutes can space them out with `slowdown`.
    """
    loop = VirtualLoop()

    async def run() -> T:
        cluster = SimulatedCluster(loop, seed, size, limits)
        cluster.slowdown = slowdown
        try:
            if start:
                await cluster.start()
            result = await scenario(cluster)
        finally:
            cluster.close()
            unexpected = [(node_id, reason) for node_id, reason in cluster.ends if node_id not in cluster.may_end]
            assert not unexpected, f"seed {seed}: a node exited unexpectedly: {unexpected}"
        return result

    return loop.run(run())


def _names_in(records: Iterable[LogRecord]) -> list[bytes]:
    names = []
    for command, _, _ in records:
        if command[0] == ENTRY:
            operations = [decode_operation(operation) for operation in decode_entry(command[1:]).operations]
            names += [json.loads(op.arguments)["name"].encode() for op in operations if op.name == WRITE]
    return names


async def attempt(write: Coroutine[Any, Any, Outcome]) -> Outcome | None:
    """Return the outcome, or None if the call produced none."""
    try:
        return await write
    except Unavailable, OutcomeUnknown:
        return None
