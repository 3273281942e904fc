"""Keep many simulated agents connected, and make them call at a given rate.

The load is open-loop: calls start on a schedule, whether or not earlier ones have finished, and a latency counts from
the scheduled time. A stalled cluster or a late generator therefore shows in the latencies.
"""

import asyncio
import gc
import math
import random
import resource
import statistics
import time
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import cycle
from typing import Any

from ops.bench.agents.agent import Agent, Shared, Timing
from ops.bench.agents.transport import Tally

_FILES_PER_AGENT = 4  # for renewals, the long poll and calls, and one more after a failover
_JOIN_SECONDS = 60.0
_SWEEP_SECONDS = 5.0


@dataclass(frozen=True)
class Call:
    """A call's scheduled time, by `time.perf_counter`, and the seconds until it succeeded or failed."""

    scheduled_at: float
    seconds: float
    succeeded: bool


class Swarm:
    """The agents of one cluster. Their tasks run in `group`."""

    def __init__(self, shared: Shared, count: int, timing: Timing, group: asyncio.TaskGroup) -> None:
        self.tally = Tally()
        self.agents = [Agent(f"agent-{number}", shared, timing, self.tally) for number in range(count)]
        self._callers = cycle(random.sample(self.agents, count))
        self._timing = timing
        self._group = group
        self._tasks: list[asyncio.Task[None]] = []

    async def join(self) -> None:
        """Start the agents over the length of one long poll, so that their polls end at an even rate."""
        self._start(self._close_idle_connections())
        mean_poll_seconds = statistics.mean(self._timing.poll_seconds)
        for number, agent in enumerate(self.agents):
            self._start(self._live(agent, number / len(self.agents) * mean_poll_seconds))
        try:
            async with asyncio.timeout(mean_poll_seconds + _JOIN_SECONDS):
                for agent in self.agents:
                    await agent.has_job.wait()
        except TimeoutError:
            raise RuntimeError(f"gave up waiting for the agents to start their jobs: {self.tally}") from None

    async def call(self, rate: float, seconds: float) -> list[Call]:
        """Start `rate` calls per second at random times, and return them when all have ended. The agents take turns."""
        calls: list[Call] = []

        async def call(agent: Agent, scheduled_at: float) -> None:
            succeeded = await agent.call()
            calls.append(Call(scheduled_at, time.perf_counter() - scheduled_at, succeeded))

        offsets = sorted(random.uniform(0, seconds) for _ in range(math.ceil(rate * seconds)))
        began = time.perf_counter()
        async with asyncio.TaskGroup() as group:
            for offset in offsets:
                while (early := began + offset - time.perf_counter()) > 0:
                    await asyncio.sleep(max(early, 0.001))  # uvloop does not sleep for less
                group.create_task(call(next(self._callers), began + offset))
            await asyncio.sleep(began + seconds - time.perf_counter())
        return sorted(calls, key=lambda call: call.scheduled_at)

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)
        for agent in self.agents:
            agent.transport.close_idle(0)

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.append(self._group.create_task(work))

    async def _live(self, agent: Agent, delay_seconds: float) -> None:
        await asyncio.sleep(delay_seconds)
        await agent.work()

    async def _close_idle_connections(self) -> None:
        while True:
            await asyncio.sleep(_SWEEP_SECONDS)
            for agent in self.agents:
                agent.transport.close_idle()


@asynccontextmanager
async def connected_swarm(shared: Shared, count: int, timing: Timing) -> AsyncIterator[Swarm]:
    """Yield a swarm whose agents all run a job, and disconnect it on exit."""
    _allow_open_files(_FILES_PER_AGENT * count)
    gc.disable()  # a full collection would pause all agents at once
    try:
        async with asyncio.TaskGroup() as group:
            swarm = Swarm(shared, count, timing, group)
            try:
                await swarm.join()
                yield swarm
            finally:
                await swarm.stop()
    finally:
        gc.enable()


def _allow_open_files(count: int) -> None:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < count:
        raise RuntimeError(f"the agents need {count} open files, but the limit is {hard}; raise it with `ulimit -Hn`")
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))  # slow renewals and their copies can need more
