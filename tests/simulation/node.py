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
from tests.simulation.clocks import SimulatedClocks
from tests.simulation.disk import Disk, SimulatedSpace, SimulatedWal
from tests.simulation.snapshots import SimulatedSnapshotStore, SimulatedThread
from tests.simulation.transport import SimulatedBootHistory, SimulatedTransport
from tests.simulation.virtual_loop import NodeEnded, VirtualLoop

if TYPE_CHECKING:
    from tests.simulation.cluster import SimulatedCluster

JOB_TAKES_S = (0.0005, 0.02)  # a job of the image thread


@dataclass
class SimulatedResources:
    node: SimulatedNode
    wal: SimulatedWal
    disk: SimulatedSpace
    snapshots: SnapshotResources
    transport: SimulatedTransport
    incarnation: int

    syncer: SimulatedSyncs

    async def close(self) -> None:
        await self.transport.close()
        self.snapshots.worker.close()


@dataclass
class SimulatedSyncs:
    """`runstate_cluster.runtime.interfaces.SyncPort` over a node's disk."""

    node: SimulatedNode
    journal: SimulatedWal
    ends_at: float = 0.0  # the flush behind the loop

    def run(self) -> float:
        """Blocks the process for as long as the disk takes."""
        node, seconds = self.node, self._takes_s()
        self.journal.sync()
        if seconds and node.id not in node.cluster.network.paused:
            node.clocks.busy_until = node.cluster.loop.now + seconds
            node.sleep(seconds)
        return seconds

    def begin(self, done: Callable[[float], None]) -> bool:
        """The process goes on meanwhile; it may be killed, and what it wrote be there or not."""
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

    def wait(self) -> None:
        """Blocks the process for the rest of it."""
        node, seconds = self.node, self.ends_at - self.node.cluster.loop.now
        if seconds > 0 and node.id not in node.cluster.network.paused:
            node.clocks.busy_until = self.ends_at
            node.sleep(seconds)

    def crash(self) -> None:
        """What was written and not flushed is there afterwards, or not."""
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
    """In the place of a timer of a process that stands still."""

    def __init__(self, at: float, callback: Callable[..., None], args: tuple[Any, ...]) -> None:
        self.at = at
        self.callback = callback
        self.args = args
        self.cancelled = False

    def cancel(self) -> None:
        self.cancelled = True


class _Asleep:
    """In the place of the loop of a process that stands still: what it would run waits."""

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
    """starts: how often a process was started on it. ended: why the last one ended by itself, None if it did not."""

    def __init__(self, cluster: SimulatedCluster, node_id: str, incarnation: int, disk: Disk) -> None:
        self.cluster = cluster
        self.id = node_id
        self.incarnation = incarnation
        self.disk = disk
        self.clocks = SimulatedClocks(cluster.loop)
        self.replica: Replica | None = None
        self.thread: SimulatedThread | None = None
        self.syncs: SimulatedSyncs | None = None
        self.ended: str | None = None
        self.starts = 0
        self.life: asyncio.Future[None] = cluster.loop.create_future()  # done when the process is gone
        self._hangs = False
        self._rate: float | None = None  # at which the monotonic clock ran when the machine was suspended
        self._working: asyncio.Task[None] | None = None  # it starts, or stops

    @property
    def running(self) -> Replica:
        assert self.replica is not None, f"{self.id} does not run: {self.ended}"
        return self.replica

    @property
    def core(self) -> RaftLoop:
        core = self.running._raft
        assert core is not None
        return core

    @property
    def begun(self) -> bool:
        """Whether a process runs that has read its disk."""
        return self.replica is not None and self.replica._raft is not None

    @property
    def awake(self) -> bool:
        return self.begun and self.id not in self.cluster.network.paused

    @property
    def working(self) -> bool:
        """Whether it starts or stops just now."""
        return self._working is not None and not self._working.done()

    @property
    def thread_idle(self) -> bool:
        return self.thread is not None and self.thread.idle

    # ------------------------------------------------------------------ life

    async def start(self) -> None:
        """Start a process; it may end before this returns."""
        assert self.replica is None
        self.starts += 1
        self.ended = None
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
        await self._work(self._start(replica))

    async def _start(self, replica: Replica) -> None:
        try:
            await replica.start()
        except OSError as error:  # its disk fails: it does not start
            self._end(f"this node cannot start: {error}")

    async def _work(self, work: Any) -> None:
        """Wait for it, or until the process is gone."""
        self._working = task = asyncio.ensure_future(work)
        await asyncio.wait([task])
        if not task.cancelled():
            with contextlib.suppress(NodeEnded):
                task.result()

    async def _ground(self, config: NodeConfig, end: Fatal) -> SimulatedResources:
        cluster = self.cluster
        if self.disk.condemned is not None:
            end(f"this node cannot start: {self.disk.condemned}")
        self.disk.lives.append(random.Random(f"{cluster.seed} {self.id} {self.starts} life").getrandbits(62))
        lives = SimulatedBootHistory(self.disk)
        transport = SimulatedTransport(cluster.network, self.id, self.incarnation, cluster.ids, lives, end)
        rng = random.Random(f"{cluster.seed} {self.id} {self.starts} thread")
        self.thread = SimulatedThread(end, rng, JOB_TAKES_S, lambda act: cluster.network.when_awake(self.id, act))
        owner = WalIdentity("simulated", self.id, self.incarnation)
        images = SnapshotResources(
            SimulatedSnapshotStore(self.disk), self.thread, owner, cluster.limits, condemn=self.disk.condemn
        )
        journal, space = SimulatedWal(self.disk), SimulatedSpace(self.disk)
        self.syncs = syncs = SimulatedSyncs(self, journal)
        return SimulatedResources(self, journal, space, images, transport, self.incarnation, syncs)

    def _end(self, reason: str, error: BaseException | None = None) -> NoReturn:
        if self.ended is None and not self._hangs:
            self.ended = reason
            self.cluster.ends.append((self.id, reason))
            self.crash()
        raise NodeEnded(reason) from error

    def crash(self, power: random.Random | None = None) -> None:
        """The process is killed: what was not synced is gone. power: that is lost as well, see `Disk.crash`."""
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
        if self._working is not None:
            self._working.cancel()

    def kill(self, power: random.Random | None = None) -> NoReturn:
        """As `crash`, for what is called from within the process: nothing runs after it."""
        self.ended = "killed"
        self.crash(power)
        raise NodeEnded("killed")

    async def stop(self, seconds: float = 2.0) -> None:
        """As SIGTERM does: leadership is handed over, what is under way ends. It may be killed meanwhile."""
        await self._work(self._stop(self.running, seconds))

    async def _stop(self, replica: Replica, seconds: float) -> None:
        await replica.stop(seconds)
        awake = self.cluster.loop.create_future()
        self.cluster.network.when_awake(self.id, lambda: awake.set_result(None))
        await awake
        if self.replica is replica:
            self.replica = None
            self.life.set_result(None)

    # ------------------------------------------------------------------ standing still

    def sleep(self, seconds: float, *, suspended: bool = False) -> None:
        """The process stands still: neither its timers nor its sockets are looked at. Then the timers come first.

        suspended: the machine does, and its monotonic clock with it.
        """
        if self.id in self.cluster.network.paused:
            return
        pulse = self._stand_still()
        if suspended:
            self._rate = self.clocks.run_at(0.0)
        self.cluster.loop.call_later(seconds, self._wake, pulse, self.life)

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
        if pulse._closed:  # it stops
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

    # ------------------------------------------------------------------ its disk

    def hang(self, journal: SimulatedWal) -> NoReturn:
        """The disk takes the write, or not, and never says so: the watch over syncs ends the process."""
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
