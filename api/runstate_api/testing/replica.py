"""A replica without a cluster and without a disk: the real machine behind a log of one, for tests of what stands above.

It keeps the promises of `runstate_api.core.replica.Replica` as a node does: what is proposed in one turn becomes one entry, and a
caller learns its outcome a moment after it was applied. What falls due (leases that lapse, timers, deadlines) is worked
off at its time, as a leader does it. What is in here ends with the process.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from dataclasses import dataclass

from runstate_api.core.replica import OutcomeUnknown, TransferRejected
from runstate_cluster.backup.create import back_up_machine
from runstate_cluster.replica.cron_scheduler import CronScheduler
from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.runtime.log_throttle import InternalErrorLog
from runstate_cluster.runtime.metrics import Metrics
from runstate_statemachine.machine import ApplyResult, Machine, Outcome
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL, decode_entry, encode_entry, genesis_entry

NODE = "n1"
INCARNATION = 7
ADVANCE_STEPS_MAX = 10_000  # that `advance` stops at; beyond them, all that is due happens at the end
PAUSE_MS = 1

log = logging.getLogger("api.memory_replica")


class Clocks:
    """Lease and wall time of one replica, in milliseconds. They run by themselves, and can be moved on."""

    def __init__(self) -> None:
        self._ahead_ms = 0
        self._began = time.monotonic()
        self._wall_began_ms = time.time_ns() // 1_000_000

    @property
    def lease_ms(self) -> int:
        return int((time.monotonic() - self._began) * 1000) + self._ahead_ms

    @property
    def wall_ms(self) -> int:
        return self._wall_began_ms + self.lease_ms

    def advance(self, ms: int) -> None:
        """That much time passes at once."""
        self._ahead_ms += ms


@dataclass(frozen=True)
class MemoryMember:
    """As `runstate_api.core.replica.MemberStatus`."""

    id: str
    match_index: int | None
    lag: int | None
    free_bytes: int | None
    clock_offset_ms: int | None
    connected: bool
    http_url: str | None
    counts: bool | None = None
    certificate_ends_at: float | None = None

    feature_level: int | None = None
    release: str | None = None


@dataclass(frozen=True)
class MemoryStatus:
    """As `runstate_api.core.replica.Status`."""

    node_id: str
    role: str
    leader_id: str | None
    leader_url: str | None
    leader_pid: int | None
    term: int
    commit_index: int
    applied_index: int
    last_index: int
    exhausted: str | None
    members: Sequence[MemoryMember]


class MemoryReplica:
    """To be made, and used, on a running loop. url: of the server before it. members: with their incarnations."""

    def __init__(
        self, url: str, clocks: Clocks, members: Mapping[str, int] | None = None, feature_level: int | None = None
    ) -> None:
        self.node_id = NODE
        self.url = url
        self.clocks = clocks
        self.machine = Machine()
        self.machine.on_internal_error = InternalErrorLog(log).report
        self.machine.read_wall_ms = lambda: self.clocks.wall_ms
        self.metrics = Metrics(is_leader=1)
        self.draining = False
        self.paused = False  # for `Schedules`, whose log this is
        self._schedules = CronScheduler(self.machine, self, Failpoints())
        self._waiting: list[tuple[bytes, bool, asyncio.Future[Outcome]]] = []
        self._subscribers: list[Callable[[int, ApplyResult], None]] = []
        self._timer: asyncio.TimerHandle | None = None
        genesis = genesis_entry(
            "cls_memory", members or {NODE: INCARNATION}, clocks.wall_ms, os.urandom(16), feature_level
        )
        self.machine.apply(1, decode_entry(genesis))

    # ------------------------------------------------------------------ what the front calls

    @property
    def ready(self) -> bool:
        return True

    async def propose(self, operation: bytes, *, urgent: bool, deadline: float) -> Outcome:
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Outcome] = loop.create_future()
        if not self._waiting:
            loop.call_soon(self._commit)
        self._waiting.append((operation, urgent, future))
        try:
            async with asyncio.timeout_at(deadline):
                return await future
        except TimeoutError:
            raise OutcomeUnknown("the deadline passed while the operation was on its way") from None

    async def transfer(self, node_id: str | None, deadline: float) -> str:
        if node_id not in (None, NODE):
            raise TransferRejected(f"{node_id} does not follow at the moment, or does not count")
        return NODE

    async def read(self, deadline: float) -> int:
        return self.machine.index

    async def backup(self, deadline: float) -> AsyncGenerator[bytes, None]:
        async def parts() -> AsyncGenerator[bytes, None]:
            for part in list(back_up_machine(self.machine, NODE)):
                yield part

        return parts()

    def lease_now_ms(self) -> int:
        return self.clocks.lease_ms

    def incarnation_of(self, node_id: str) -> int | None:
        return INCARNATION if node_id == NODE else None

    def subscribe(self, callback: Callable[[int, ApplyResult], None]) -> None:
        self._subscribers.append(callback)

    def subscribe_jumps(self, callback: Callable[[int], None]) -> None:
        """It never jumps."""

    def status(self) -> MemoryStatus:
        index = self.machine.index
        return MemoryStatus(
            node_id=NODE,
            role="leader",
            leader_id=NODE,
            leader_url=self.url,
            leader_pid=os.getpid(),
            term=1,
            commit_index=index,
            applied_index=index,
            last_index=index,
            exhausted=None,
            members=[MemoryMember(NODE, index, 0, None, 0, True, self.url, True, feature_level=FEATURE_LEVEL)],
        )

    # ------------------------------------------------------------------ the log

    def append(self, operations: list[bytes]) -> list[Outcome]:
        """Apply one entry of these operations."""
        origins = [(NODE, 0, number) for number, _ in enumerate(operations)]
        index, clocks = self.machine.index + 1, self.clocks
        entry = encode_entry(clocks.lease_ms, clocks.wall_ms, os.urandom(16), operations, origins)
        applied = self.machine.apply(index, decode_entry(entry))
        for subscriber in self._subscribers:
            subscriber(index, applied)
        return applied.outcomes

    def append_internal(self, operations: list[bytes]) -> int:
        """As `append`, of what the leader says by itself. Returns the entry's index."""
        MemoryReplica.append(self, operations)
        return self.machine.index

    def _commit(self) -> None:
        proposals = sorted(self._waiting, key=lambda proposal: not proposal[1])
        self._waiting.clear()
        outcomes = self.append([operation for operation, _, _ in proposals])
        for (_, _, future), outcome in zip(proposals, outcomes, strict=True):
            if not future.done():
                future.set_result(outcome)

    # ------------------------------------------------------------------ time

    def start(self) -> None:
        """Work off what is due whenever it is, from now on."""
        self.subscribe(lambda index, applied: self._schedule_due())
        self._schedule_due()

    def stop(self) -> None:
        """Work off nothing more by itself."""
        self.paused = True
        if self._timer is not None:
            self._timer.cancel()

    def advance(self, ms: int) -> None:
        """Let that much time pass at once. What falls due in it happens at its moment, one after the other."""
        until_ms = self.clocks.lease_ms + ms
        for _ in range(ADVANCE_STEPS_MAX):
            left_ms, due_ms = max(until_ms - self.clocks.lease_ms, 0), self._due_in_ms()
            if due_ms is None or due_ms > left_ms:
                self.clocks.advance(left_ms)
                break
            self.clocks.advance(max(due_ms, 0))
            self.process_due()
        else:
            self.clocks.advance(max(until_ms - self.clocks.lease_ms, 0))
        self.process_due()

    def process_due(self) -> None:
        """Do one entry's worth of what is due, and say when timers with a cron line come next."""
        self._schedules.step(time.monotonic())
        MemoryReplica.append(self, [])

    def _due_in_ms(self) -> int | None:
        """Until something is due, less than 0 when it is overdue."""
        lease_ms, wall_ms = self.machine.due_lease_ms, self.machine.due_wall_ms
        ahead = [lease_ms - self.clocks.lease_ms] if lease_ms is not None else []
        ahead += [wall_ms - self.clocks.wall_ms] if wall_ms is not None else []
        ahead += [0] if self._schedules.due_at() <= time.monotonic() else []
        return min(ahead, default=None)

    def _schedule_due(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        due_ms = self._due_in_ms()
        if due_ms is not None and not self.paused:
            seconds = max(due_ms, PAUSE_MS) / 1000
            self._timer = asyncio.get_running_loop().call_later(seconds, self.process_due)
