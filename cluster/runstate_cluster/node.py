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
from runstate_cluster.backup.scheduler import ScheduledBackups
from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.raft.leadership_transfer import HandoverRefused
from runstate_cluster.raft.proposer import Exhausted, OutcomeUnknown, Unavailable
from runstate_cluster.replica import status
from runstate_cluster.replica.loop import Core
from runstate_cluster.replica.status import MemberStatus, NodeStatus
from runstate_cluster.resources import open_ground
from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.runtime.fatal import Fatal, fatal
from runstate_cluster.runtime.interfaces import Clocks, DiskPort, JournalPort, SyncPort, SystemClocks, TransportPort
from runstate_cluster.runtime.log_throttle import Defects
from runstate_cluster.runtime.metrics import Metrics
from runstate_cluster.storage.crash_recovery import ImageGround, recover
from runstate_cluster.wal.archive import Archive
from runstate_statemachine.machine import Applied, Machine, Outcome

__all__ = ["Exhausted", "HandoverRefused", "MemberStatus", "NodeStatus", "OutcomeUnknown", "Replica", "Unavailable"]

log = logging.getLogger("cluster.node")


class Ground(Protocol):
    """What a node stands on: its journal, its connections and who it is."""

    @property
    def journal(self) -> JournalPort: ...
    @property
    def images(self) -> ImageGround: ...
    @property
    def transport(self) -> TransportPort: ...
    @property
    def disk(self) -> DiskPort: ...
    @property
    def incarnation(self) -> int: ...
    @property
    def syncs(self) -> SyncPort: ...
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
        ground: Callable[[NodeConfig, Fatal], Awaitable[Ground]] = open_ground,
        clocks: Clocks | None = None,
        rng: random.Random | None = None,
        entropy: Callable[[], bytes] = lambda: secrets.token_bytes(16),
        end: Fatal = fatal,
    ) -> None:
        self.config = config
        self.node_id = config.id
        self.machine = Machine()
        self.machine.on_defect = Defects(log).tell
        self.metrics = Metrics()
        self.draining = False
        self._open_ground = ground
        self._clocks = clocks or SystemClocks(config.clock_skew_ms, Failpoints(config.failpoints))
        self._rng = rng or random.Random(secrets.randbits(128))
        self._entropy = entropy
        self._end = end
        self._subscribers: list[Callable[[int, Applied], None]] = []
        self._jumped: list[Callable[[int], None]] = []
        self._ground: Ground | None = None
        self._core: Core | None = None
        self._archive: Archive | None = None
        self._backups: asyncio.Task[None] | None = None
        self._begun = asyncio.Event()

    # ------------------------------------------------------------------ life

    async def start(self) -> None:
        """Open the data directory, restore the state from its image, join the others and begin to apply the log.

        Returns once this node takes part, which may be long before it is `ready`; before the cluster is bootstrapped it
        waits. Raises what opening the data directory raises, and ImageError.
        """
        self._ground = ground = await self._open_ground(self.config, self._end)
        image = await recover(ground.journal, ground.images, self.machine)
        if self.config.journal_archive is not None:
            self._archive = Archive(self.config.journal_archive, self.node_id)
        self._core = core = Core(
            self.config,
            ground.journal,
            ground.transport,
            self.machine,
            self.metrics,
            disk=ground.disk,
            incarnation=ground.incarnation,
            session=self._rng.getrandbits(63),
            syncs=ground.syncs,
            clocks=self._clocks,
            rng=self._rng,
            entropy=self._entropy,
            end=self._end,
            subscribers=self._subscribers,
            images=ground.images,
            image=image,
            jumped=self._jumped,
            archive=self._archive,
        )
        self.machine.told_wall_ms = lambda: core.wall_clock.now_ms(self._clocks.monotonic())
        core.start()
        await ground.transport.start()
        self._begun.set()
        if self.config.backup_directory is not None:
            self._backups = asyncio.create_task(ScheduledBackups(self).run(), name="backups")

    async def stop(self, drain_seconds: float) -> None:
        """Hand leadership over, let what is under way end, then close. Takes little longer than drain_seconds."""
        self.draining = True
        if self._backups is not None:
            self._backups.cancel()
            await asyncio.wait((self._backups,), timeout=1.0)  # its directory may hang
        core, ground = self._core, self._ground
        if core is not None:
            ends_at = self._clocks.monotonic() + drain_seconds
            while await self._hand_over(core, ends_at):
                pass
            under_way: list[asyncio.Future[Any]] = [*core.proposer.futures(), *core.reads.futures()]
            if under_way:
                await asyncio.wait(under_way, timeout=max(0.0, ends_at - self._clocks.monotonic()))
            core.close()
            core.imaging.finish()
        if ground is not None:
            await ground.close()
        if self._archive is not None:
            self._archive.close()

    async def _hand_over(self, core: Core, ends_at: float) -> bool:
        """One attempt. Returns whether another one makes sense."""
        with contextlib.suppress(TimeoutError):
            # Who follows is not known while their answers wait in line.
            await asyncio.wait_for(core.durability.wait(), max(ends_at - self._clocks.monotonic(), 0.0))
        now = self._clocks.monotonic()
        if not core.engine.is_leader or not core.engine.peer_ids or now >= ends_at:
            return False
        ended = asyncio.get_running_loop().create_future()
        if not core.handover.begin(now, ended.set_result):
            return False
        core.kick()
        await ended
        return True

    def crash(self) -> None:
        """For simulations: end as a killed process does, without a farewell to anybody."""
        if self._core is not None:
            self._core.close()

    # ------------------------------------------------------------------ work

    async def propose(self, operation: bytes, *, urgent: bool, deadline: float) -> Outcome:
        """Have one operation applied, and return the outcome that this node's own machine computed.

        operation: of `runstate_statemachine.schema.log_entry.encode_operation`. urgent: it goes before others (renewals, hand-backs).
        deadline: `loop.time()` until which it is retried while it is known to be unapplied. When this returns, this
        node's state has the write. Raises Unavailable (definitely not applied), OutcomeUnknown (the deadline passed
        while it was on its way: it may yet be applied), ValueError (over 2 MiB). Exhausted is an Unavailable.
        """
        core, deadline = await self._within(deadline)
        future = core.proposer.submit(operation, urgent, deadline)
        core.kick()
        return await future

    async def transfer(self, node_id: str | None, deadline: float) -> str:
        """Have the leader hand leadership over to this member, or to the one that is furthest. Returns who leads then.

        deadline: `loop.time()`. Nothing is lost: what is asked meanwhile waits. Raises HandoverRefused (there is nobody
        to hand over to, or it is under way) and Unavailable (the other one did not take over, or not in time).
        """
        core, deadline = await self._within(deadline)
        future = core.handover_requests.submit(node_id, deadline)
        core.kick()
        return await future

    async def read(self, deadline: float) -> int:
        """Wait until this node's state is at least as new as the moment of the call; return its applied index.

        deadline: `loop.time()`. Raises Unavailable when no leader confirmed it in time.
        """
        core, deadline = await self._within(deadline)
        future = core.reads.submit(deadline)
        core.kick()
        return await future

    async def backup(self, deadline: float) -> AsyncGenerator[bytes, None]:
        """A backup of the state at least as new as the moment of the call (`runstate_cluster.backup.create`); to be closed.

        deadline: `loop.time()`, until which this node must have come so far. Raises Unavailable.
        """
        core, _ = await self._within(deadline)
        index = await self.read(deadline)
        assert self._ground is not None
        return back_up(core.imaging, self._ground.images, index, self.node_id, self.machine.told_wall_ms())

    async def _within(self, deadline: float) -> tuple[Core, float]:
        """The core, once there is one, and the deadline by the core's clock."""
        seconds = deadline - asyncio.get_running_loop().time()
        if self._core is None:
            try:
                await asyncio.wait_for(self._begun.wait(), max(seconds, 0.0))
            except TimeoutError:
                raise Unavailable("the node has not started") from None
            seconds = deadline - asyncio.get_running_loop().time()
        assert self._core is not None
        return self._core, self._clocks.monotonic() + seconds

    def subscribe(self, callback: Callable[[int, Applied], None]) -> None:
        """Call back after every applied entry, with its index; on the loop, so it must be quick. It must not raise."""
        self._subscribers.append(callback)

    def subscribe_jumps(self, callback: Callable[[int], None]) -> None:
        """Call back with the index when an image from the leader took the place of this node's state.

        The entries up to there were not applied one by one: whatever a reader waits for may have happened.
        """
        self._jumped.append(callback)

    # ------------------------------------------------------------------ state

    def lease_now_ms(self) -> int:
        """Lease time as well as this node knows it, for the deadlines of operations."""
        if self._core is None:
            return 0
        return max(self.machine.lease_now_ms, self._core.lease_clock.now_ms(self._clocks.monotonic()))

    @property
    def cluster_id(self) -> str:
        """Empty as long as this node knows of none."""
        return self.machine.cluster_id

    @property
    def ready(self) -> bool:
        """Whether this node can serve: there is a leader, and it has applied what was committed when it joined."""
        return self._core is not None and not self.draining and self._core.is_ready()

    def find_peers_at(self, addresses: Mapping[str, str]) -> None:
        """Look for the members there from now on: one of them was moved. Only once this node takes part.

        addresses: node id to "host:port" of all members. Raises TransportError, and then nothing has changed.
        """
        assert self._ground is not None
        self._ground.transport.find_at(addresses)

    def incarnation_of(self, node_id: str) -> int | None:
        """The incarnation of a member's disk as it is connected now, listed or not; None when it is not connected."""
        if self._ground is None:
            return None
        if node_id == self.node_id:
            return self._ground.incarnation
        info = self._ground.transport.peer_info(node_id)
        return None if info is None else info.incarnation

    def status(self) -> NodeStatus:
        """What this node sees of the cluster now."""
        if self._core is None:
            return status.nothing_known(self.node_id)
        assert self._ground is not None
        return status.look(self._core, self.machine, self.config, self._ground.transport, self.incarnation_of)
