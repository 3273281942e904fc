"""One replica as the layers above see it: propose, read, subscribe, status, start and stop.

Everything here runs on one asyncio loop, in one thread. Deadlines are readings of `loop.time()`, in seconds. Outcomes
and the machine's state are always those of this node's own log.
"""

import asyncio
import contextlib
import logging
import random
import secrets
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from typing import Any, Protocol

from runstate_cluster.backup.create import back_up
from runstate_cluster.backup.scheduler import BackupScheduler
from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.raft.leadership_transfer import TransferRejected
from runstate_cluster.raft.proposer import DiskExhausted, OutcomeUnknown, Unavailable
from runstate_cluster.replica import status
from runstate_cluster.replica.loop import Dependencies, RaftLoop
from runstate_cluster.replica.status import MemberStatus, NodeStatus
from runstate_cluster.resources import open_resources
from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.runtime.fatal import Fatal, fatal
from runstate_cluster.runtime.interfaces import Clocks, DiskPort, SyncPort, SystemClocks, TransportPort, WalPort
from runstate_cluster.runtime.log_throttle import InternalErrorLog
from runstate_cluster.runtime.metrics import Metrics
from runstate_cluster.storage.crash_recovery import SnapshotResources, recover
from runstate_cluster.wal.archive import Archive
from runstate_statemachine.machine import ApplyResult, Machine, Outcome

__all__ = [
    "DiskExhausted",
    "MemberStatus",
    "NodeStatus",
    "OutcomeUnknown",
    "Replica",
    "TransferRejected",
    "Unavailable",
]

log = logging.getLogger("cluster.node")


class Resources(Protocol):
    """What a node stands on: its journal, its connections and who it is."""

    @property
    def wal(self) -> WalPort: ...
    @property
    def snapshots(self) -> SnapshotResources: ...
    @property
    def transport(self) -> TransportPort: ...
    @property
    def disk(self) -> DiskPort: ...
    @property
    def incarnation(self) -> int: ...
    @property
    def syncer(self) -> SyncPort: ...
    async def close(self) -> None: ...


class Replica:
    """One node of the cluster. `start` it once, `stop` it once; in between everything may be called at any time.

    ground: opens journal and connections, waiting until the cluster was bootstrapped. clocks, rng, end: replaced in
    simulations, see `runstate_cluster.runtime.interfaces` and `runstate_cluster.runtime.fatal`.
    """

    def __init__(
        self,
        config: NodeConfig,
        *,
        ground: Callable[[NodeConfig, Fatal], Awaitable[Resources]] = open_resources,
        clocks: Clocks | None = None,
        rng: random.Random | None = None,
        entropy: Callable[[], bytes] = lambda: secrets.token_bytes(16),
        end: Fatal = fatal,
    ) -> None:
        self.config = config
        self.node_id = config.id
        self.machine = Machine()
        self.machine.on_internal_error = InternalErrorLog(log).report
        self.metrics = Metrics()
        self.draining = False
        self._open_resources = ground
        self._clocks = clocks or SystemClocks(config.clock_skew_ms, Failpoints(config.failpoints))
        self._rng = rng or random.Random(secrets.randbits(128))
        self._entropy = entropy
        self._fatal = end
        self._subscribers: list[Callable[[int, ApplyResult], None]] = []
        self._snapshot_subscribers: list[Callable[[int], None]] = []
        self._resources: Resources | None = None
        self._raft: RaftLoop | None = None
        self._archive: Archive | None = None
        self._backups: asyncio.Task[None] | None = None
        self._started = asyncio.Event()

    # ------------------------------------------------------------------ life

    async def start(self) -> None:
        """Open the data directory, restore the state from its image, join the others and begin to apply the log.

        Returns once this node takes part, which may be long before it is `ready`; before the cluster is bootstrapped it
        waits. Raises what opening the data directory raises, and ImageError.
        """
        self._resources = ground = await self._open_resources(self.config, self._fatal)
        image = await recover(ground.wal, ground.snapshots, self.machine)
        if self.config.journal_archive is not None:
            self._archive = Archive(self.config.journal_archive, self.node_id)
        dependencies = Dependencies(
            config=self.config,
            machine=self.machine,
            metrics=self.metrics,
            wal=ground.wal,
            syncer=ground.syncer,
            disk=ground.disk,
            transport=ground.transport,
            snapshot_resources=ground.snapshots,
            snapshot=image,
            incarnation=ground.incarnation,
            session=self._rng.getrandbits(63),
            clocks=self._clocks,
            rng=self._rng,
            entropy=self._entropy,
            fatal=self._fatal,
            subscribers=self._subscribers,
            snapshot_subscribers=self._snapshot_subscribers,
            archive=self._archive,
        )
        self._raft = core = RaftLoop(dependencies)
        self.machine.read_wall_ms = lambda: core.wall_clock.now_ms(self._clocks.monotonic())
        core.start()
        await ground.transport.start()
        self._started.set()
        if self.config.backup_directory is not None:
            self._backups = asyncio.create_task(BackupScheduler(self).run(), name="backups")

    async def stop(self, drain_seconds: float) -> None:
        """Hand leadership over, let what is under way end, then close. Takes little longer than drain_seconds."""
        self.draining = True
        if self._backups is not None:
            self._backups.cancel()
            await asyncio.wait((self._backups,), timeout=1.0)  # its directory may hang
        core, ground = self._raft, self._resources
        if core is not None:
            ends_at = self._clocks.monotonic() + drain_seconds
            while await self._try_transfer(core, ends_at):
                pass
            under_way: list[asyncio.Future[Any]] = [*core.proposer.futures(), *core.reads.futures()]
            if under_way:
                await asyncio.wait(under_way, timeout=max(0.0, ends_at - self._clocks.monotonic()))
            core.close()
            core.snapshots.finish()
        if ground is not None:
            await ground.close()
        if self._archive is not None:
            self._archive.close()

    async def _try_transfer(self, core: RaftLoop, ends_at: float) -> bool:
        """One attempt. Returns whether another one makes sense."""
        with contextlib.suppress(TimeoutError):
            # Who follows is not known while their answers wait in line.
            await asyncio.wait_for(core.sync_policy.wait(), max(ends_at - self._clocks.monotonic(), 0.0))
        now = self._clocks.monotonic()
        if not core.state.is_leader or not core.state.peer_ids or now >= ends_at:
            return False
        ended = asyncio.get_running_loop().create_future()
        if not core.transfer.begin(now, ended.set_result):
            return False
        core.schedule()
        await ended
        return True

    def crash(self) -> None:
        """For simulations: end as a killed process does, without a farewell to anybody."""
        if self._raft is not None:
            self._raft.close()

    # ------------------------------------------------------------------ work

    async def propose(self, operation: bytes, *, urgent: bool, deadline: float) -> Outcome:
        """Have one operation applied, and return the outcome that this node's own machine computed.

        operation: of `runstate_statemachine.schema.log_entry.encode_operation`. urgent: it goes before others (renewals, hand-backs).
        deadline: `loop.time()` until which it is retried while it is known to be unapplied. When this returns, this
        node's state has the write. Raises Unavailable (definitely not applied), OutcomeUnknown (the deadline passed
        while it was on its way: it may yet be applied), ValueError (over 2 MiB). Exhausted is an Unavailable.
        """
        core, deadline = await self._wait_started(deadline)
        future = core.proposer.submit(operation, urgent, deadline)
        core.schedule()
        return await future

    async def transfer(self, node_id: str | None, deadline: float) -> str:
        """Have the leader hand leadership over to this member, or to the one that is furthest. Returns who leads then.

        deadline: `loop.time()`. Nothing is lost: what is asked meanwhile waits. Raises HandoverRefused (there is nobody
        to hand over to, or it is under way) and Unavailable (the other one did not take over, or not in time).
        """
        core, deadline = await self._wait_started(deadline)
        future = core.transfer_requests.submit(node_id, deadline)
        core.schedule()
        return await future

    async def read(self, deadline: float) -> int:
        """Wait until this node's state is at least as new as the moment of the call; return its applied index.

        deadline: `loop.time()`. Raises Unavailable when no leader confirmed it in time.
        """
        core, deadline = await self._wait_started(deadline)
        future = core.reads.submit(deadline)
        core.schedule()
        return await future

    async def backup(self, deadline: float) -> AsyncGenerator[bytes, None]:
        """A backup of the state at least as new as the moment of the call (`runstate_cluster.backup.create`); to be closed.

        deadline: `loop.time()`, until which this node must have come so far. Raises Unavailable.
        """
        core, _ = await self._wait_started(deadline)
        index = await self.read(deadline)
        assert self._resources is not None
        return back_up(core.snapshots, self._resources.snapshots, index, self.node_id, self.machine.read_wall_ms())

    async def _wait_started(self, deadline: float) -> tuple[RaftLoop, float]:
        """The core, once there is one, and the deadline by the core's clock."""
        seconds = deadline - asyncio.get_running_loop().time()
        if self._raft is None:
            try:
                await asyncio.wait_for(self._started.wait(), max(seconds, 0.0))
            except TimeoutError:
                raise Unavailable("the node has not started") from None
            seconds = deadline - asyncio.get_running_loop().time()
        assert self._raft is not None
        return self._raft, self._clocks.monotonic() + seconds

    def subscribe(self, callback: Callable[[int, ApplyResult], None]) -> None:
        """Call back after every applied entry, with its index; on the loop, so it must be quick. It must not raise."""
        self._subscribers.append(callback)

    def subscribe_jumps(self, callback: Callable[[int], None]) -> None:
        """Call back with the index when an image from the leader took the place of this node's state.

        The entries up to there were not applied one by one: whatever a reader waits for may have happened.
        """
        self._snapshot_subscribers.append(callback)

    # ------------------------------------------------------------------ state

    def lease_now_ms(self) -> int:
        """Lease time as well as this node knows it, for the deadlines of operations."""
        if self._raft is None:
            return 0
        return max(self.machine.lease_now_ms, self._raft.lease_clock.now_ms(self._clocks.monotonic()))

    @property
    def cluster_id(self) -> str:
        """Empty as long as this node knows of none."""
        return self.machine.cluster_id

    @property
    def ready(self) -> bool:
        """Whether this node can serve: there is a leader, and it has applied what was committed when it joined."""
        return self._raft is not None and not self.draining and self._raft.is_ready()

    def set_peer_addresses(self, addresses: Mapping[str, str]) -> None:
        """Look for the members there from now on: one of them was moved. Only once this node takes part.

        addresses: node id to "host:port" of all members. Raises TransportError, and then nothing has changed.
        """
        assert self._resources is not None
        self._resources.transport.set_addresses(addresses)

    def incarnation_of(self, node_id: str) -> int | None:
        """The incarnation of a member's disk as it is connected now, listed or not; None when it is not connected."""
        if self._resources is None:
            return None
        if node_id == self.node_id:
            return self._resources.incarnation
        info = self._resources.transport.peer_info(node_id)
        return None if info is None else info.incarnation

    def status(self) -> NodeStatus:
        """What this node sees of the cluster now."""
        if self._raft is None:
            return status.initial_status(self.node_id)
        assert self._resources is not None
        return status.collect_status(
            self._raft, self.machine, self.config, self._resources.transport, self.incarnation_of
        )
