"""A simulated machine with a disk and clocks, on which a `Replica` can be started, paused and killed."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NoReturn

from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.node import Replica
from runstate_cluster.replica.loop import RaftLoop
from runstate_cluster.replica.ticker import Ticker
from runstate_cluster.runtime.fatal import SYNC_TIMEOUT_S, Fatal, guarded
from runstate_cluster.storage.crash_recovery import SnapshotResources
from runstate_cluster.wal.records import WalIdentity
from tests.cluster_simulation.harness.clocks import SimulatedClocks
from tests.cluster_simulation.harness.disk import Disk, SimulatedMemory, SimulatedSpace, SimulatedWal
from tests.cluster_simulation.harness.joining import join
from tests.cluster_simulation.harness.membership_history import check_append, check_recovered
from tests.cluster_simulation.harness.snapshots import SimulatedSnapshotStore, SimulatedThread
from tests.cluster_simulation.harness.transport import SimulatedBootHistory, SimulatedTransport
from tests.cluster_simulation.harness.virtual_loop import NodeEnded, VirtualLoop

if TYPE_CHECKING:
    from tests.cluster_simulation.harness.cluster import SimulatedCluster

JOB_TAKES_S = (0.0005, 0.02)  # duration of a job on the snapshot thread
KEEP_ALIVE_S = 0.02  # between calls of `Replica.keep_alive` in a long pass


@dataclass
class SimulatedResources:
    node: SimulatedNode
    wal: SimulatedWal
    disk: SimulatedSpace
    snapshots: SnapshotResources
    transport: SimulatedTransport
    incarnation: int

    syncer: SimulatedSyncs
    memory: SimulatedMemory
    joined_index: int

    async def close(self) -> None:
        await self.transport.close()
        self.snapshots.worker.close()


@dataclass
class SimulatedSyncs:
    """Implements `SyncPort` on a node's disk."""

    node: SimulatedNode
    journal: SimulatedWal
    ends_at: float = 0.0  # when the background sync ends

    def run(self) -> float:
        """Sync in the foreground, blocking the process for the disk's latency."""
        node, seconds = self.node, self._takes_s()
        self.journal.sync()
        if seconds and node.id not in node.cluster.network.paused:
            node.clocks.busy_until = node.cluster.loop.now + seconds
            node.sleep(seconds)
        return seconds

    def begin(self, done: Callable[[float], None]) -> bool:
        """Start a background sync. If the process is killed meanwhile, the write may or may not survive."""
        node, seconds = self.node, self._takes_s()
        self.journal.begin_sync()
        node.cluster.seen["flush behind the loop"] += 1
        life = node.life

        def end() -> None:
            if life.done():
                return
            try:
                self.journal.end_sync()
            except OSError as error:
                node._end(f"a journal sync failed: {error}", error)
            guarded(node._end, "a WAL sync", done)(seconds)

        self.ends_at = node.cluster.loop.now + seconds
        node.cluster.loop.call_later(seconds, node.cluster.network.when_awake, node.id, end)
        return True

    def is_flushed(self) -> bool:
        return self.node.cluster.loop.now >= self.ends_at

    def wait(self) -> None:
        """Block the process until the background sync ends."""
        node, seconds = self.node, self.ends_at - self.node.cluster.loop.now
        if seconds > 0 and node.id not in node.cluster.network.paused:
            node.clocks.busy_until = self.ends_at
            node.sleep(seconds)

    def crash(self) -> None:
        """Randomly keep or drop the data that was written but not synced."""
        if self.journal.flushes:
            self.node.cluster.seen["process gone during a flush behind the loop"] += 1
            if self.node.cluster.rng.random() < 0.5:
                with contextlib.suppress(OSError):
                    self.journal.end_sync()

    def _takes_s(self) -> float:
        seconds = self.node.disk.takes_s() if self.journal.dirty else 0.0
        if seconds >= SYNC_TIMEOUT_S:
            self.node.hang(self.journal)
        return seconds


class _Later:
    """A substitute for a timer of a paused process."""

    def __init__(self, at: float, callback: Callable[..., None], args: tuple[Any, ...]) -> None:
        self.at = at
        self.callback = callback
        self.args = args
        self.cancelled = False

    def cancel(self) -> None:
        self.cancelled = True


class _Asleep:
    """A substitute for the event loop of a paused process. It defers all callbacks."""

    def __init__(self, loop: VirtualLoop) -> None:
        self._loop = loop
        self._held: list[_Later] = []

    def call_soon(self, callback: Callable[..., None], *args: Any) -> None:
        self._held.append(_Later(0.0, callback, args))

    def call_later(self, delay: float, callback: Callable[..., None], *args: Any) -> _Later:
        later = _Later(self._loop.now + delay, callback, args)
        self._held.append(later)
        return later

    def wake(self) -> None:
        for later in self._held:
            if not later.cancelled:
                self._loop.call_at(max(later.at, self._loop.now), later.callback, *later.args)


class SimulatedNode:
    """One machine and the process that runs on it.

    Attributes:
        peers: The IDs in its `peers` option.
        max_feature_level: That option. A level that no node would accept imitates an older release.
        starts: The number of process starts.
        removed: Whether the last process found that it was removed from the cluster.
        wiped_at: The index of the member list when its disk was last replaced with an empty one.
        ended: The reason for the last process's fatal exit, or None.
    """

    def __init__(self, cluster: SimulatedCluster, node_id: str, incarnation: int, disk: Disk) -> None:
        self.cluster = cluster
        self.id = node_id
        self.incarnation = incarnation
        self.disk = disk
        self.peers = list(cluster.ids)
        self.max_feature_level = 0
        self.removed = False
        self.wiped_at = 0
        self.memory = SimulatedMemory()
        self.clocks = SimulatedClocks(cluster.loop)
        self.replica: Replica | None = None
        self.thread: SimulatedThread | None = None
        self.syncs: SimulatedSyncs | None = None
        self.ended: str | None = None
        self.starts = 0
        self.life: asyncio.Future[None] = cluster.loop.create_future()  # done when the process exits
        self._hangs = False
        self._rate: float | None = None  # the monotonic clock's rate before the suspension
        self._working: asyncio.Task[None] | None = None  # the start or stop in progress
        self._awaiting_removal: asyncio.Task[None] | None = None

    @property
    def running(self) -> Replica:
        assert self.replica is not None, f"{self.id} is not running: {self.ended}"
        return self.replica

    @property
    def core(self) -> RaftLoop:
        core = self.running._raft
        assert core is not None
        return core

    @property
    def begun(self) -> bool:
        """Whether a process is running and has loaded its disk."""
        return self.replica is not None and self.replica._raft is not None

    @property
    def awake(self) -> bool:
        return self.begun and self.id not in self.cluster.network.paused

    @property
    def working(self) -> bool:
        """Whether the process is starting or stopping. Waiting to join a cluster does not count."""
        return self._working is not None and not self._working.done() and bool(self.disk.records)

    @property
    def thread_idle(self) -> bool:
        return self.thread is not None and self.thread.idle

    # ------------------------------------------------------------------ lifecycle

    async def start(self) -> None:
        """Start a process. It may exit before this returns. With an empty disk, it joins in the background."""
        assert self.replica is None
        self.starts += 1
        self.ended, self.removed = None, False
        self.life = self.cluster.loop.create_future()
        rng = random.Random(f"{self.cluster.seed} {self.id} {self.starts}")
        self.replica = replica = Replica(
            self.cluster.config(self.id),
            resources=self._ground,
            clocks=self.clocks,
            rng=rng,
            entropy=lambda: rng.randbytes(16),
            fatal=self._end,
        )
        self.cluster.watch(self)
        if self.disk.records:
            await self._work(self._start(replica))
        else:
            self._working = self.cluster.spawn(self._start(replica))

    async def restart(self) -> None:
        """Start a process if the machine is in service and has none, as a supervisor would."""
        if self.replica is None and self.id in self.cluster.nodes:
            await self.start()

    async def _start(self, replica: Replica) -> None:
        try:
            await replica.start()
        except OSError as error:  # a disk error prevents startup
            self._end(f"this node cannot start: {error}")
        check_recovered(self.core.state)
        self._awaiting_removal = self.cluster.spawn(self._stop_when_removed(replica))

    async def _stop_when_removed(self, replica: Replica) -> None:
        await replica.removed.wait()
        self.cluster.members.check_removed(self.id, self.disk.joined_index)
        self.cluster.seen["nodes that exited as removed"] += 1
        self.removed = True
        if not self.working:
            await self.stop()

    async def _work(self, work: Any) -> None:
        """Wait until the work finishes or the process exits."""
        self._working = task = asyncio.ensure_future(work)
        await asyncio.wait([task])
        if not task.cancelled():
            with contextlib.suppress(NodeEnded):
                task.result()

    async def _ground(self, config: NodeConfig, end: Fatal) -> SimulatedResources:
        cluster = self.cluster
        if self.disk.condemned is not None:
            end(f"this node cannot start: {self.disk.condemned}")
        if not self.disk.records:
            await join(cluster.network, config, self.disk, self.incarnation, cluster.genesis)
        self.disk.lives.append(random.Random(f"{cluster.seed} {self.id} {self.starts} life").getrandbits(62))
        lives = SimulatedBootHistory(self.disk, config.reported_feature_level)
        transport = SimulatedTransport(cluster.network, self.id, self.incarnation, config.peers, lives, end)
        rng = random.Random(f"{cluster.seed} {self.id} {self.starts} thread")
        self.thread = SimulatedThread(end, rng, JOB_TAKES_S, lambda act: cluster.network.when_awake(self.id, act))
        owner = WalIdentity("simulated", self.id, self.incarnation)
        images = SnapshotResources(
            SimulatedSnapshotStore(self.disk),
            self.thread,
            owner,
            cluster.limits,
            condemn=self.disk.condemn,
            read_memory=self.memory.read,
        )
        journal, space = SimulatedWal(self.disk), SimulatedSpace(self.disk)
        self.syncs = syncs = SimulatedSyncs(self, journal)
        journal.before_add = lambda command: check_append(self.core.state, command) if self.begun else None
        return SimulatedResources(
            self, journal, space, images, transport, self.incarnation, syncs, self.memory, self.disk.joined_index
        )

    def _end(self, reason: str, error: BaseException | None = None) -> NoReturn:
        if self.ended is None and not self._hangs:
            self.ended = reason
            self.cluster.ends.append((self.id, reason))
            self.crash()
        raise NodeEnded(reason) from error

    def crash(self, power: random.Random | None = None) -> None:
        """Kill the process, losing unsynced data. `power` also simulates a power loss (see `Disk.crash`)."""
        if self.syncs is not None:
            self.syncs.crash()
            self.syncs = None
        self.disk.crash(power)
        replica, self.replica = self.replica, None
        self._hangs = False
        self._let_clock_run()
        if self.thread is not None:
            self.thread.kill()
        if replica is not None:
            self.clocks.busy_until = 0.0
            self.cluster.network.die(self.id)
            replica.crash()
            self.life.set_result(None)
        for task in (self._working, self._awaiting_removal):
            if task is not None:
                task.cancel()

    def wipe(self) -> None:
        """Kill the process, and replace the disk with an empty one."""
        self.crash()
        self.disk, self.incarnation = Disk(), next(self.cluster.incarnations)
        self.wiped_at = self.cluster.members.current.index

    def kill(self, power: random.Random | None = None) -> NoReturn:
        """Like `crash`, for callers inside the process. No code runs after this call."""
        self.ended = "killed"
        self.crash(power)
        raise NodeEnded("killed")

    async def stop(self, seconds: float = 2.0) -> None:
        """Stop as on SIGTERM: transfer leadership and finish pending work. The process may be killed meanwhile."""
        await self._work(self._stop(self.running, seconds))

    async def _stop(self, replica: Replica, seconds: float) -> None:
        await replica.stop(seconds)
        awake = self.cluster.loop.create_future()
        self.cluster.network.when_awake(self.id, lambda: awake.set_result(None))
        await awake
        if self.replica is replica:
            if self._awaiting_removal is not None:
                self._awaiting_removal.cancel()
            self.replica = None
            self.life.set_result(None)

    # ------------------------------------------------------------------ pauses

    def sleep(self, seconds: float, *, suspended: bool = False) -> None:
        """Pause the process's timers and sockets. When it resumes, timers run first.

        If `suspended` is set, the whole machine is suspended, so its monotonic clock stops too.
        """
        if self.id in self.cluster.network.paused:
            return
        pulse = self._stand_still()
        if suspended:
            self._rate = self.clocks.run_at(0.0)
        self.cluster.loop.call_later(seconds, self._wake, pulse, self.life)

    def run_long_pass(self, seconds: float) -> None:
        """Fill one pass of the event loop with client work. It handles no input, but calls `keep_alive`."""
        if self.awake:
            self.sleep(seconds)
            for step in range(1, int(seconds / KEEP_ALIVE_S)):
                self.cluster.loop.call_later(step * KEEP_ALIVE_S, self._keep_alive, self.life)

    def _keep_alive(self, life: asyncio.Future[None]) -> None:
        paused = self.cluster.network.paused
        if not life.done() and self.id in paused:
            held = paused.pop(self.id)  # the network would hold back the messages of a paused node
            self.running.keep_alive()
            paused[self.id] = held

    def _let_clock_run(self) -> None:
        if self._rate is not None:
            self.clocks.run_at(self._rate)
            self._rate = None

    def _stand_still(self) -> Ticker:
        pulse = self.core._ticker
        self.cluster.network.pause(self.id)
        if pulse._timer is not None:
            pulse._timer.cancel()
        pulse._timer, pulse._loop = None, _Asleep(self.cluster.loop)  # type: ignore[assignment]
        return pulse

    def _wake(self, pulse: Ticker, life: asyncio.Future[None]) -> None:
        if life.done():
            return
        self._let_clock_run()
        if pulse._closed:  # the node is stopping
            self.cluster.network.resume(self.id)
            return
        asleep, pulse._loop = pulse._loop, self.cluster.loop
        assert isinstance(asleep, _Asleep)
        if pulse._timer is not None:
            pulse._timer.cancel()
        pulse._fire()
        asleep.wake()
        self.cluster.loop.call_soon(self._read_on, pulse)

    def _read_on(self, pulse: Ticker) -> None:
        if not pulse._closed:
            self.cluster.network.resume(self.id)

    # ------------------------------------------------------------------ disk

    def hang(self, journal: SimulatedWal) -> NoReturn:
        """Hang a sync, whose write may or may not reach the disk. The sync watchdog then stops the process."""
        if self.cluster.rng.random() < 0.5:
            journal.sync()
        self._hangs = True
        if self.id not in self.cluster.network.paused:
            self._stand_still()
        self.cluster.loop.call_later(SYNC_TIMEOUT_S, self._sync_watch, self.starts)
        raise NodeEnded("a sync hangs")

    def _sync_watch(self, starts: int) -> None:
        if self._hangs and self.starts == starts:
            self._hangs = False
            with contextlib.suppress(NodeEnded):
                self._end("a WAL sync has hung: the disk is not responding")
