"""A closed-loop load generator: each client keeps one operation in flight on its own connection."""

import asyncio
import statistics
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import dataclass

import uvloop

from ops.bench.framework.cpu import cpu_seconds

Operation = Callable[[], Awaitable[None]]
# Opens the connection of the client with this number, and yields the operation that it repeats.
Client = Callable[[int], AbstractAsyncContextManager[Operation]]

_WARM_UP_FRACTION = 0.15
_STALL_SECONDS = 60.0


class UnexpectedResponse(Exception):
    """A server returned an error or a wrong result, which invalidates the measurement."""


@dataclass(frozen=True)
class Load:
    """A turn that loads one system for a time.

    Its metrics are `rate` and `median_ms`, and the CPU time per item as `server_us` and `client_us`.

    Attributes:
        pids: The system's processes.
        items: How many claims or tasks one operation handles.
    """

    client: Client
    clients: int
    pids: Sequence[int]
    seconds: float
    items: int = 1

    def __call__(self) -> dict[str, float]:
        return uvloop.run(self._measure())

    async def _measure(self) -> dict[str, float]:
        async with asyncio.timeout(self.seconds + _STALL_SECONDS), AsyncExitStack() as stack:
            operations = [await stack.enter_async_context(self.client(number)) for number in range(self.clients)]
            await _repeat(operations, _WARM_UP_FRACTION * self.seconds)
            server_before, client_before, began = cpu_seconds(self.pids), time.process_time(), time.perf_counter()
            latencies = await _repeat(operations, self.seconds)
            elapsed, client_cpu = time.perf_counter() - began, time.process_time() - client_before
            server_cpu = cpu_seconds(self.pids) - server_before
        items = self.items * len(latencies)
        return {
            "rate": items / elapsed,
            "median_ms": 1000 * statistics.median(latencies),
            "server_us": 1e6 * server_cpu / items,
            "client_us": 1e6 * client_cpu / items,
        }


async def _repeat(operations: Sequence[Operation], seconds: float) -> list[float]:
    """Repeat the operations concurrently, let the last ones finish, and return all latencies."""
    latencies: list[float] = []
    deadline = time.perf_counter() + seconds

    async def repeat(operation: Operation) -> None:
        while (began := time.perf_counter()) < deadline:
            await operation()
            latencies.append(time.perf_counter() - began)

    async with asyncio.TaskGroup() as group:
        for operation in operations:
            group.create_task(repeat(operation))
    return latencies
