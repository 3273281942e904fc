"""One real node whose peers are scripted by the test, one frame and one iteration at a time."""

import asyncio
import contextlib
import random
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn, TypeVar

from pysyncobj.node import Node
from pysyncobj.transport import Transport

from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.node import Replica
from runstate_cluster.raft import messages
from runstate_cluster.raft.messages import (
    AnyFrame,
    AppendEntries,
    AppendResponse,
    PreVote,
    PreVoteResponse,
    RequestVote,
    Vote,
)
from runstate_cluster.replica.loop import RaftLoop
from runstate_cluster.runtime.fatal import Fatal, guarded
from runstate_cluster.runtime.interfaces import Message
from runstate_cluster.storage.crash_recovery import SnapshotResources
from runstate_cluster.storage.snapshot_settings import SnapshotSettings
from runstate_cluster.transport.handshake import PeerInfo
from runstate_cluster.transport.rollback_detection import BootHistory
from runstate_cluster.wal.records import WalIdentity
from runstate_statemachine.schema.log_entry import OPERATOR, encode_entry, encode_operation, genesis_entry
from tests.cluster_simulation.harness.cluster import ELECTION_TIMEOUT_MS, WALL_MS, SimulatedClocks
from tests.cluster_simulation.harness.disk import Disk, SimulatedMemory, SimulatedSpace, SimulatedWal
from tests.cluster_simulation.harness.snapshots import SimulatedSnapshotStore, SimulatedThread
from tests.cluster_simulation.harness.virtual_loop import NodeEnded, VirtualLoop

T = TypeVar("T")
F = TypeVar("F", bound=AnyFrame)

INCARNATIONS = {"n1": 1001, "n2": 1002, "n3": 1003}
NO_OP = b"\x01"


def command(name: str, lease_now_ms: int = 0, wall_now_ms: int = WALL_MS) -> bytes:
    """A log command that creates an organization of this name."""
    operation = encode_operation("organizations.create", "", OPERATOR, 0, None, b'{"name":"%s"}' % name.encode())
    return b"\x20" + encode_entry(lease_now_ms, wall_now_ms, bytes(16), [operation], [("", 0, 0)])


class ScriptedTransport(Transport):  # type: ignore[misc]
    """A transport that is connected to every peer not explicitly cut off, and records sent messages."""

    def __init__(self, me: str) -> None:
        super().__init__(None, None, [])
        self.nodes = {peer: Node(peer) for peer in INCARNATIONS if peer != me}
        self.sent: list[tuple[str, Message]] = []
        self.cut: set[str] = set()
        self.exchanges: list[str] = []
        self._me = me
        self.before_send: Callable[[Message], None] = lambda message: None
        self.boot_history = BootHistory()

    async def start(self) -> None:
        for peer in self.nodes:
            self.connect(peer)

    async def close(self) -> None:
        pass

    def connect(self, peer: str) -> None:
        self.cut.discard(peer)
        self._onNodeConnected(self.nodes[peer])

    def disconnect(self, peer: str) -> None:
        self.cut.add(peer)
        self._onNodeDisconnected(self.nodes[peer])

    def peer_info(self, node_id: str) -> PeerInfo | None:
        url, incarnation = f"http://{node_id}.test", INCARNATIONS[node_id]
        return None if node_id in self.cut else PeerInfo(1, "lone", node_id, incarnation, 1, 1, url, None)

    def certificate_expiries(self) -> dict[str, float]:
        return {}

    def set_members(self, addresses: Mapping[str, str]) -> None:
        self.nodes = {peer: Node(peer) for peer in addresses if peer != self._me}

    def exchange_members(self, node_id: str) -> None:
        self.exchanges.append(node_id)

    def is_address_verified(self, node_id: str) -> bool:
        return True

    def address_of(self, node_id: str) -> str | None:
        return None

    def send(self, node: Node, message: Message) -> bool:
        if node.id in self.cut:
            return False
        self.before_send(message)
        self.sent.append((node.id, message))
        return True

    def flush(self) -> None:
        pass


class ScriptedSyncs:
    """Implements `SyncPort` without delay. If `behind` is set, background syncs stay in progress until `finish`."""

    def __init__(self, journal: SimulatedWal, guard: Callable[[Callable[[], None]], None]) -> None:
        self._journal = journal
        self._guard = guard
        self._done: Callable[[float], None] | None = None
        self.behind = False
        self.flushed = False
        self.waits = 0

    def run(self) -> float:
        self._journal.sync()
        return 0.0

    def begin(self, done: Callable[[float], None]) -> bool:
        if not self.behind:
            return False
        assert self._done is None
        self._journal.begin_sync()
        self._done = done
        return True

    def is_flushed(self) -> bool:
        return self.flushed

    def wait(self) -> None:
        self.waits += 1

    @property
    def under_way(self) -> bool:
        return self._done is not None

    def finish(self) -> None:
        """Complete the background sync in progress."""
        done, self._done = self._done, None
        assert done is not None

        def end() -> None:
            self._journal.end_sync()
            done(0.0)

        with contextlib.suppress(NodeEnded):
            self._guard(end)


class SingleNode:
    """Node n1, with n2 and n3 scripted by the test. The WAL survives `restart`."""

    def __init__(self, loop: VirtualLoop) -> None:
        self.loop = loop
        self.clocks = SimulatedClocks(loop)
        self.disk = Disk.with_genesis(genesis_entry("lone", INCARNATIONS, WALL_MS, bytes(16)))
        self.memory = SimulatedMemory()
        self.ended: str | None = None
        self.starts = 0
        self.limits = SnapshotSettings()
        self.replica: Replica
        self.transport: ScriptedTransport

    @property
    def wal(self) -> SimulatedWal:
        journal = self.core.state.wal
        assert isinstance(journal, SimulatedWal)
        return journal

    @property
    def core(self) -> RaftLoop:
        assert self.replica._raft is not None
        return self.replica._raft

    async def start(self) -> None:
        self.starts += 1
        self.ended = None
        self.thread: SimulatedThread
        self.transport = ScriptedTransport("n1")
        rng = random.Random(self.starts)
        config = NodeConfig(
            id="n1",
            listen="127.0.0.1:1",
            advertise="http://n1.test",
            peers={peer: f"127.0.0.1:{10 + place}" for place, peer in enumerate(INCARNATIONS)},
            data=Path("/nowhere"),
            election_timeout_ms=ELECTION_TIMEOUT_MS,
        )
        self.replica = Replica(
            config,
            resources=self._ground,
            clocks=self.clocks,
            rng=rng,
            entropy=lambda: rng.randbytes(16),
            fatal=self._end,
        )
        await self.replica.start()

    async def _ground(self, config: NodeConfig, end: Fatal) -> _Resources:
        incarnation = INCARNATIONS["n1"]
        self.thread = SimulatedThread(end, random.Random(self.starts))
        owner = WalIdentity("lone", "n1", incarnation)
        images = SnapshotResources(
            SimulatedSnapshotStore(self.disk),
            self.thread,
            owner,
            self.limits,
            condemn=self.disk.condemn,
            read_memory=self.memory.read,
        )
        journal = SimulatedWal(self.disk)
        self.syncs = ScriptedSyncs(journal, guarded(self._end, "a WAL sync", lambda act: act()))
        space = SimulatedSpace(self.disk)
        return _Resources(journal, space, images, self.transport, incarnation, self.syncs, self.memory)

    def _end(self, reason: str, error: BaseException | None = None) -> NoReturn:
        self.ended = self.ended or reason
        self.replica.crash()
        raise NodeEnded(reason) from error

    async def restart(self) -> None:
        """Kill and restart the node, losing unsynced data."""
        self.replica.crash()
        self.thread.kill()
        await self.start()

    # ------------------------------------------------------------------ frames

    def give(self, sender: str, frame: AnyFrame | Message) -> None:
        """Deliver a frame. The iteration that it schedules runs on the next call of `turn`."""
        message = frame if isinstance(frame, dict) else messages.encode(frame)
        try:
            self.transport._onMessageReceived(self.transport.nodes[sender], message)
        except NodeEnded:
            assert self.ended

    async def turn(self) -> None:
        """Run the callbacks that are ready, without advancing time."""
        for _ in range(4):
            await asyncio.sleep(0)

    async def tell(self, sender: str, frame: AnyFrame | Message) -> list[tuple[str, AnyFrame]]:
        """Deliver a frame, run an iteration and return the messages sent."""
        self.transport.sent.clear()
        self.give(sender, frame)
        await self.turn()
        return self.take()

    def take(self) -> list[tuple[str, AnyFrame]]:
        """Return the messages sent since the last call."""
        sent = [(to, messages.decode(message)) for to, message in self.transport.sent]
        self.transport.sent.clear()
        return sent

    async def answer(self, sender: str, frame: AnyFrame | Message, kind: type[F]) -> F:
        """Like `tell`, but return the single response of this type to the sender."""
        found = [sent for to, sent in await self.tell(sender, frame) if to == sender and isinstance(sent, kind)]
        assert len(found) == 1, found
        return found[0]

    def append(
        self, term: int, previous: tuple[int, int], entries: list[tuple[int, bytes]], commit: int = 1, round: int = 1
    ) -> AppendEntries:
        """Build an AppendEntries message from the term's leader. `previous` is (index, term)."""
        return AppendEntries(term, round, *previous, entries, commit, 0, WALL_MS, None, False)

    # ------------------------------------------------------------------ as the leader

    async def lead(self) -> int:
        """Win an election with n2's vote, replicate the whole log to n2, and return the term."""
        engine = self.core.state
        while not engine.is_leader:
            await asyncio.sleep(0.01)
            for to, frame in self.take():
                if to == "n2" and isinstance(frame, PreVote):
                    self.give("n2", PreVoteResponse(frame.term - 1, frame.nonce, True, 1002))
                elif to == "n2" and isinstance(frame, RequestVote):
                    self.give("n2", Vote(frame.term, True, 1002, self.clocks.wall_ms()))
        await self.turn()
        self.acknowledge("n2")
        await self.turn()
        self.take()
        return engine.term

    def acknowledge(self, peer: str, index: int | None = None, round: int | None = None) -> None:
        """Have the peer acknowledge the log up to `index`. The defaults are the last entry and the latest round."""
        engine = self.core.state
        last = engine.last_index if index is None else index
        answered = self.core.replication.round if round is None else round
        self.give(
            peer,
            AppendResponse(
                engine.term, answered, INCARNATIONS[peer], True, last, last + 1, last, self.clocks.wall_ms()
            ),
        )


@dataclass
class _Resources:
    wal: SimulatedWal
    disk: SimulatedSpace
    snapshots: SnapshotResources
    transport: ScriptedTransport
    incarnation: int
    syncer: ScriptedSyncs
    memory: SimulatedMemory
    joined_index: int = 0

    async def close(self) -> None:
        pass


def alone(scenario: Callable[[SingleNode], Coroutine[Any, Any, T]], *, may_end: bool = False) -> T:
    """Run a scenario on a newly started node. Set `may_end` if the test expects a fatal exit."""
    loop = VirtualLoop()

    async def run() -> T:
        node = SingleNode(loop)
        await node.start()
        try:
            result = await scenario(node)
        finally:
            node.replica.crash()
        assert may_end or node.ended is None, node.ended
        return result

    return loop.run(run())
