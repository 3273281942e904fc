"""The in-memory replica with fault injection for HTTP tests.

Its clocks move only when a test advances them. A test can remove the leader or lose the outcomes of proposals.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace

from runstate_api.core.replica import DiskExhausted, OutcomeUnknown, Unavailable
from runstate_api.testing.replica import NODE, Clocks, MemoryMember, MemoryReplica, MemoryStatus
from runstate_statemachine.machine import Outcome
from runstate_statemachine.schema.log_entry import decode_operation

WALL_START_MS = 1_767_225_600_000  # 2026-01-01T00:00:00Z


class ManualClocks(Clocks):
    """Clocks that move only through `advance`."""

    lease_ms = 0
    wall_ms = WALL_START_MS

    def __init__(self) -> None: ...

    def read(self) -> tuple[int, int]:
        return self.lease_ms, self.wall_ms

    def advance(self, ms: int) -> None:
        self.lease_ms += ms
        self.wall_ms += ms


class LocalReplica(MemoryReplica):
    """An in-memory replica that a test controls.

    Attributes:
        exhausted: If set, the reason with which new work is rejected for lack of disk space.
        losing: If True, operations are applied but their outcomes are lost.
        entries: The entries that were proposed and applied.
        reads: The number of ReadIndex requests.
    """

    def __init__(self, url: str = "http://127.0.0.1:7070") -> None:
        self.entries: list[list[bytes]] = []
        self.reads = 0
        self._jumped: list[Callable[[int], None]] = []
        self.exhausted: str | None = None
        self.losing = False
        self._held: dict[str, asyncio.Event] = {}
        self._led = asyncio.Event()
        self._led.set()
        super().__init__(url, ManualClocks(), {NODE: 7, "n2": 8})
        self.defects: list[Exception] = []
        self.machine.on_internal_error = self.defects.append

    @property
    def ready(self) -> bool:
        return self.led

    async def propose(self, operation: bytes, *, urgent: bool, deadline: float) -> Outcome:
        await self._leader(deadline)
        if self.exhausted is not None and not urgent:
            raise DiskExhausted(self.exhausted)
        outcome = await super().propose(operation, urgent=urgent, deadline=deadline)
        if self.losing:
            await asyncio.sleep(deadline - asyncio.get_running_loop().time())
            raise OutcomeUnknown("the deadline passed while the operation was in flight")
        if self._held and (released := self._held.get(decode_operation(operation).name)):
            await released.wait()
        return outcome

    def hold_outcomes(self, name: str) -> asyncio.Event:
        """Apply operations with this name, but return their outcomes only once the returned event is set."""
        self._held[name] = asyncio.Event()
        return self._held[name]

    async def transfer(self, node_id: str | None, deadline: float) -> str:
        await self._leader(deadline)
        return await super().transfer(node_id, deadline)

    async def read(self, deadline: float) -> int:
        await self._leader(deadline)
        self.reads += 1
        await asyncio.sleep(0)
        return self.machine.index

    def subscribe_jumps(self, callback: Callable[[int], None]) -> None:
        self._jumped.append(callback)

    def status(self) -> MemoryStatus:
        status = super().status()
        members = [
            MemoryMember(
                NODE, status.last_index, 0, 5 << 30, -12, True, self.url, True, WALL_START_MS / 1000, 1, "0.1.0"
            ),
            MemoryMember("n2", status.last_index - 1, 1, None, None, False, None),
        ]
        led = replace(status, exhausted=self.exhausted, members=members)
        return led if self.led else replace(led, role="candidate", leader_id=None, leader_url=None, leader_pid=None)

    def append(self, operations: list[bytes]) -> list[Outcome]:
        self.entries.append(operations)
        return super().append(operations)

    def apply(self, operations: list[bytes]) -> list[Outcome]:
        """Apply these operations as one entry, bypassing `propose` and `entries`."""
        return MemoryReplica.append(self, operations)

    @property
    def led(self) -> bool:
        """Whether there is a leader."""
        return self._led.is_set()

    @led.setter
    def led(self, led: bool) -> None:
        if led:
            self._led.set()
        else:
            self._led.clear()

    async def _leader(self, deadline: float) -> None:
        try:
            async with asyncio.timeout_at(deadline):
                await self._led.wait()
        except TimeoutError:
            raise Unavailable("no leader took the request before its deadline") from None
