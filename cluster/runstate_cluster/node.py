"""`Replica`, the interface of one node to the HTTP layer: propose, read, subscribe, status, start and stop.

Everything runs on one asyncio event loop. Deadlines are `loop.time()` values in seconds. Outcomes and state always come
from this node's own state machine.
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
from runstate_cluster.runtime.interfaces import (
    Clocks,
    DiskPort,
    MemoryPort,
    SyncPort,
    SystemClocks,
    TransportPort,
    WalPort,
)
from runstate_cluster.runtime.log_throttle import InternalErrorLog
from runstate_cluster.runtime.metrics import Metrics
from runstate_cluster.storage.crash_recovery import SnapshotResources, recover
from runstate_cluster.wal.archive import Archive
from runstate_statemachine.machine import ApplyResult, Machine, Outcome
from runstate_statemachine.membership.raising import below_served_level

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
    """A node's WAL, snapshots, transport, disk and identity. `NodeResources` is the real implementation."""

    @property
    def wal(self) -> WalPort: ...
    @property
    def snapshots(self) -> SnapshotResources: ...
    @property
    def transport(self) -> TransportPort: ...
    @property
    def disk(self) -> DiskPort: ...
    @property
    def memory(self) -> MemoryPort: ...
    @property
    def incarnation(self) -> int: ...
    @property
    def joined_index(self) -> int: ...
    @property
    def syncer(self) -> SyncPort: ...
    async def close(self) -> None: ...


class Replica:
    """One node of the cluster. Call `start` and `stop` once each. Other methods may be called at any time in between.

    The simulation replaces the keyword arguments.

    Args:
        resources: Opens the node's resources, and waits until the cluster is bootstrapped.
        clocks: The monotonic and wall clocks.
        rng: The source of timeouts, nonces and the session ID.
        entropy: Returns 16 random bytes for a log entry.
        fatal: Stops the node after an unrecoverable error.
    """

    def __init__(
        self,
        config: NodeConfig,
        *,
        resources: Callable[[NodeConfig, Fatal], Awaitable[Resources]] = open_resources,
        clocks: Clocks | None = None,
        rng: random.Random | None = None,
        entropy: Callable[[], bytes] = lambda: secrets.token_bytes(16),
        fatal: Fatal = fatal,
    ) -> None:
        self.config = config
        self.node_id = config.id
        self.machine = Machine()
        self.machine.on_internal_error = InternalErrorLog(log).report
        self.metrics = Metrics()
        self.removed = asyncio.Event()  # set when this node has been removed from the cluster, and should stop
        self._stopping = False
        self._open_resources = resources
        self._clocks = clocks or SystemClocks(config.clock_skew_ms, Failpoints(config.failpoints))
        self._rng = rng or random.Random(secrets.randbits(128))
        self._entropy = entropy
        self._fatal = fatal
        self._subscribers: list[Callable[[int, ApplyResult], None]] = []
        self._snapshot_subscribers: list[Callable[[int], None]] = []
        self._resources: Resources | None = None
        self._raft: RaftLoop | None = None
        self._archive: Archive | None = None
        self._backups: asyncio.Task[None] | None = None
        self._started = asyncio.Event()

    # ------------------------------------------------------------------ lifecycle

    async def start(self) -> None:
        """Open the data directory, load the snapshot, connect to the peers and start the Raft loop.

        Waits until the cluster is bootstrapped. The node may become `ready` long after this returns. Raises
        SnapshotError and the errors of `open_resources`.
        """
        self._resources = resources = await self._open_resources(self.config, self._fatal)
        snapshot = await recover(resources.wal, resources.snapshots, self.machine)
        if self.config.journal_archive is not None:
            self._archive = Archive(self.config.journal_archive, self.node_id)
        dependencies = Dependencies(
            config=self.config,
            machine=self.machine,
            metrics=self.metrics,
            wal=resources.wal,
            syncer=resources.syncer,
            disk=resources.disk,
            memory=resources.memory,
            transport=resources.transport,
            snapshot_resources=resources.snapshots,
            snapshot=snapshot,
            incarnation=resources.incarnation,
            joined_index=resources.joined_index,
            session=self._rng.getrandbits(63),
            clocks=self._clocks,
            rng=self._rng,
            entropy=self._entropy,
            fatal=self._fatal,
            subscribers=self._subscribers,
            snapshot_subscribers=self._snapshot_subscribers,
            archive=self._archive,
            on_removed=self.removed.set,
        )
        self._raft = raft = RaftLoop(dependencies)
        self.machine.read_wall_ms = lambda: raft.wall_clock.now_ms(self._clocks.monotonic())
        raft.start()
        await resources.transport.start()
        self._started.set()
        if self.config.backup_directory is not None:
            self._backups = asyncio.create_task(BackupScheduler(self).run(), name="backups")

    async def stop(self, drain_seconds: float) -> None:
        """Transfer leadership, wait for requests in flight, and close. Takes little longer than `drain_seconds`."""
        self._stopping = True
        if self._backups is not None:
            self._backups.cancel()
            await asyncio.wait((self._backups,), timeout=1.0)  # the backup directory may hang
        raft, resources = self._raft, self._resources
        if raft is not None:
            ends_at = self._clocks.monotonic() + drain_seconds
            while await self._try_transfer(raft, ends_at):
                pass
            in_flight: list[asyncio.Future[Any]] = [*raft.proposer.futures(), *raft.reads.futures()]
            if in_flight:
                await asyncio.wait(in_flight, timeout=max(0.0, ends_at - self._clocks.monotonic()))
            raft.close()
            raft.snapshots.finish()
        if resources is not None:
            await resources.close()
        if self._archive is not None:
            self._archive.close()

    async def _try_transfer(self, raft: RaftLoop, ends_at: float) -> bool:
        """Attempt one leadership transfer. Returns whether to check again."""
        with contextlib.suppress(TimeoutError):
            # The followers' progress is stale while the inbox holds their responses.
            await asyncio.wait_for(raft.sync_policy.wait(), max(ends_at - self._clocks.monotonic(), 0.0))
        now = self._clocks.monotonic()
        if not raft.state.is_leader or not raft.state.peer_ids or now >= ends_at:
            return False
        ended = asyncio.get_running_loop().create_future()
        if not raft.transfer.begin(now, ended.set_result):
            return False
        raft.schedule()
        await ended
        return True

    def crash(self) -> None:
        """Stop like a killed process, without notifying peers. For simulations."""
        if self._raft is not None:
            self._raft.close()

    # ------------------------------------------------------------------ requests

    async def propose(self, operation: bytes, *, urgent: bool, deadline: float) -> Outcome:
        """Replicate and apply one operation, and return its outcome. The write is then visible on this node.

        Args:
            operation: The result of `runstate_statemachine.schema.log_entry.encode_operation`.
            urgent: Whether it goes ahead of new work, as renewals and releases do.
            deadline: Until this time, the operation is retried whenever it is known not to be in the log.

        Raises:
            Unavailable: The operation was not applied. DiskExhausted means a lack of disk space or memory.
            OutcomeUnknown: The operation may have been applied, or may still be.
            ValueError: The operation is larger than 2 MiB.
        """
        raft, deadline = await self._wait_started(deadline)
        future = raft.proposer.submit(operation, urgent, deadline)
        raft.schedule()
        try:
            return await future
        finally:
            del future  # a failed future refers to this frame, and that cycle would keep the request's body in memory

    async def transfer(self, node_id: str | None, deadline: float) -> str:
        """Transfer leadership to `node_id`, or to the most up-to-date follower. Returns the new leader's ID.

        Writes wait during the transfer, and none is lost.

        Raises:
            TransferRejected: There is no eligible target, or a transfer is already in progress.
            Unavailable: The target did not take over in time.
        """
        raft, deadline = await self._wait_started(deadline)
        future = raft.transfer_requests.submit(node_id, deadline)
        raft.schedule()
        return await future

    async def read(self, deadline: float) -> int:
        """Wait until this node has applied every write committed before the call, and return its applied index.

        Raises Unavailable if no leader confirms the read before the deadline.
        """
        raft, deadline = await self._wait_started(deadline)
        future = raft.reads.submit(deadline)
        raft.schedule()
        return await future

    async def backup(self, deadline: float) -> AsyncGenerator[bytes]:
        """Return a backup stream that includes every write committed before the call. The caller must close it.

        Raises Unavailable if this node has not caught up by the deadline.
        """
        raft, _ = await self._wait_started(deadline)
        index = await self.read(deadline)
        assert self._resources is not None
        return back_up(raft.snapshots, self._resources.snapshots, index, self.node_id, self.machine.read_wall_ms())

    async def _wait_started(self, deadline: float) -> tuple[RaftLoop, float]:
        """Wait for `start`. Returns the Raft loop, and the deadline converted to its clock. Raises Unavailable."""
        seconds = deadline - asyncio.get_running_loop().time()
        if self._raft is None:
            try:
                await asyncio.wait_for(self._started.wait(), max(seconds, 0.0))
            except TimeoutError:
                raise Unavailable("the node has not started") from None
            seconds = deadline - asyncio.get_running_loop().time()
        assert self._raft is not None
        if self._raft.peer_set.is_leaving:
            raise Unavailable(f"{self.node_id} was removed from the cluster; use another node")
        if self.machine.cluster_id and not self.machine.is_served:
            raise Unavailable(below_served_level(self.machine.feature_level))
        return self._raft, self._clocks.monotonic() + seconds

    def keep_alive(self) -> None:
        """Send a leader's overdue heartbeats. Call this often from work that can fill a pass of the event loop."""
        if self._raft is not None:
            self._raft.keep_alive.check(self._clocks.monotonic())

    def subscribe(self, callback: Callable[[int, ApplyResult], None]) -> None:
        """Call `callback(index, applied)` on the event loop after each entry. It must be fast and must not raise."""
        self._subscribers.append(callback)

    def subscribe_jumps(self, callback: Callable[[int], None]) -> None:
        """Call `callback(index)` whenever a snapshot from the leader replaces this node's state.

        Subscribers do not see the entries that the snapshot covers, so waiters must check their conditions again.
        """
        self._snapshot_subscribers.append(callback)

    # ------------------------------------------------------------------ state

    def lease_now_ms(self) -> int:
        """Return this node's estimate of lease time, for the deadlines of operations."""
        if self._raft is None:
            return 0
        return max(self.machine.lease_now_ms, self._raft.lease_clock.now_ms(self._clocks.monotonic()))

    @property
    def cluster_id(self) -> str:
        """The cluster ID, or an empty string until it is known."""
        return self.machine.cluster_id

    @property
    def draining(self) -> bool:
        """Whether this node is stopping, or is being removed from the cluster."""
        return self._stopping or (self._raft is not None and self._raft.peer_set.is_leaving)

    @property
    def ready(self) -> bool:
        """Whether this node can serve: it has a leader, has caught up since joining and is not draining."""
        return self._raft is not None and not self.draining and self.machine.is_served and self._raft.is_ready()

    def set_peer_addresses(self, addresses: Mapping[str, str]) -> None:
        """Replace the `peers` option: "host:port" addresses by node ID. Call only after `start`.

        Raises TransportError, and then changes nothing.
        """
        assert self._resources is not None
        self._resources.transport.set_addresses(addresses)

    def check_peer_address(self, node_id: str, address: str) -> None:
        """Raise TransportError if this node could not connect to a new member at this address."""
        assert self._resources is not None
        self._resources.transport.check_address(node_id, address)

    def incarnation_of(self, node_id: str) -> int | None:
        """Return the incarnation of a connected voter or learner, or None if it is not connected."""
        if self._resources is None:
            return None
        if node_id == self.node_id:
            return self._resources.incarnation
        info = self._resources.transport.peer_info(node_id)
        return None if info is None else info.incarnation

    def status(self) -> NodeStatus:
        """Return this node's current view of the cluster."""
        if self._raft is None:
            return status.initial_status(self.node_id)
        assert self._resources is not None
        return status.collect_status(
            self._raft, self.machine, self.config, self._resources.transport, self.incarnation_of
        )
