"""An in-memory replica: the real state machine with a single-node log and no disk.

It implements `runstate_api.core.replica.Replica` as a node does. The operations proposed in one loop iteration become
one entry, and callers get their outcomes just after it is applied. Lease expiries, timers and deadlines are processed
when they are due, as on a leader.
"""

import asyncio
import logging
import os
import time
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from dataclasses import dataclass

from runstate_api.core.replica import MemoryReading, OutcomeUnknown, TransferRejected
from runstate_cluster.backup.create import back_up_machine
from runstate_cluster.replica.schedulers.cron_scheduler import CronScheduler
from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.runtime.log_throttle import InternalErrorLog
from runstate_cluster.runtime.metrics import Metrics
from runstate_cluster.transport.address_policy import peer_address
from runstate_statemachine.machine import ApplyResult, Machine, Outcome
from runstate_statemachine.membership.raising import operations_towards
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL, decode_entry, encode_entry, genesis_entry

NODE = "n1"
INCARNATION = 7
ADVANCE_STEPS_MAX = 10_000  # after this many stops, `advance` jumps to the end
PAUSE_MS = 1

log = logging.getLogger("api.memory_replica")


class Clocks:
    """The lease clock and wall clock of one replica, in milliseconds. They run in real time and can be advanced."""

    def __init__(self) -> None:
        self._ahead_ms = 0
        self._began = time.monotonic()
        self._wall_began_ms = time.time_ns() // 1_000_000

    @property
    def lease_ms(self) -> int:
        return int((time.monotonic() - self._began) * 1000) + self._ahead_ms

    @property
    def wall_ms(self) -> int:
        return self.read()[1]

    def read(self) -> tuple[int, int]:
        """Return the lease time and the wall time of one instant. Separate readings would make expiry times jitter."""
        lease_ms = self.lease_ms
        return lease_ms, self._wall_began_ms + lease_ms

    def advance(self, ms: int) -> None:
        """Move both clocks forward by `ms`."""
        self._ahead_ms += ms


@dataclass(frozen=True)
class MemoryMember:
    """Implements `runstate_api.core.replica.MemberStatus`."""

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
    memory: MemoryReading | None = None
    peer_address: str | None = None


@dataclass(frozen=True)
class MemoryStatus:
    """Implements `runstate_api.core.replica.Status`."""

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
    """A single-node replica. Create and use it on a running event loop.

    `url` is the URL of its HTTP server. `members` maps node IDs to disk incarnations.
    """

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
        self.paused = False  # read by the cron scheduler, which appends to this replica
        self._schedules = CronScheduler(self.machine, self, Failpoints())
        self._waiting: list[tuple[bytes, bool, asyncio.Future[Outcome]]] = []
        self._subscribers: list[Callable[[int, ApplyResult], None]] = []
        self._timer: asyncio.TimerHandle | None = None
        genesis = genesis_entry(
            "cls_memory", members or {NODE: INCARNATION}, clocks.wall_ms, os.urandom(16), feature_level
        )
        self.machine.apply(1, decode_entry(genesis))

    # ------------------------------------------------------------------ the Replica interface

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
            raise OutcomeUnknown("the deadline passed while the operation was in flight") from None

    async def transfer(self, node_id: str | None, deadline: float) -> str:
        if node_id not in (None, NODE):
            raise TransferRejected(f"{node_id} is not a connected voter")
        return NODE

    async def read(self, deadline: float) -> int:
        return self.machine.index

    async def backup(self, deadline: float) -> AsyncGenerator[bytes]:
        async def parts() -> AsyncGenerator[bytes]:
            for part in list(back_up_machine(self.machine, NODE)):
                yield part

        return parts()

    def lease_now_ms(self) -> int:
        return self.clocks.lease_ms

    def incarnation_of(self, node_id: str) -> int | None:
        return INCARNATION if node_id == NODE else None

    def check_peer_address(self, node_id: str, address: str) -> None:
        peer_address(address, f"the address of {node_id}", encrypted=False, allow_plaintext=False)

    def keep_alive(self) -> None:
        """Do nothing, because this replica has no followers."""

    def subscribe(self, callback: Callable[[int, ApplyResult], None]) -> None:
        self._subscribers.append(callback)

    def subscribe_jumps(self, callback: Callable[[int], None]) -> None:
        """Do nothing, because this replica never installs a snapshot."""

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
        """Apply these operations as one entry."""
        origins = [(NODE, 0, number) for number, _ in enumerate(operations)]
        index = self.machine.index + 1
        entry = encode_entry(*self.clocks.read(), os.urandom(16), operations, origins)
        applied = self.machine.apply(index, decode_entry(entry))
        for subscriber in self._subscribers:
            subscriber(index, applied)
        return applied.outcomes

    def append_internal(self, operations: list[bytes]) -> int:
        """Apply operations that the leader itself proposes, and return the entry's index."""
        MemoryReplica.append(self, operations)
        return self.machine.index

    def raise_level(self) -> None:
        """Raise the feature level to this build's, as a leader does."""
        while self.machine.feature_level < FEATURE_LEVEL:
            outcomes = self.append(operations_towards(self.machine.store, FEATURE_LEVEL))
            assert not any(outcome.code for outcome in outcomes), outcomes

    def _commit(self) -> None:
        proposals = sorted(self._waiting, key=lambda proposal: not proposal[1])
        self._waiting.clear()
        outcomes = self.append([operation for operation, _, _ in proposals])
        for (_, _, future), outcome in zip(proposals, outcomes, strict=True):
            if not future.done():
                future.set_result(outcome)

    # ------------------------------------------------------------------ time

    def start(self) -> None:
        """Start processing scheduled actions when they are due."""
        self.subscribe(lambda index, applied: self._schedule_due())
        self._schedule_due()

    def stop(self) -> None:
        """Stop processing scheduled actions."""
        self.paused = True
        if self._timer is not None:
            self._timer.cancel()

    def advance(self, ms: int) -> None:
        """Advance the clocks by `ms`, stopping at each scheduled action on the way to process it."""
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
        """Schedule the next occurrences of cron timers, and apply one entry to process due actions."""
        self._schedules.step(time.monotonic())
        MemoryReplica.append(self, [])

    def _due_in_ms(self) -> int | None:
        """Return the time until the next scheduled action, negative if it is overdue, or None if there is none."""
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
