"""Run jobs on a started system, verify their results, and measure what they cost."""

import itertools
import random
import statistics
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from ops.bench.framework.cpu import cpu_seconds
from ops.bench.jobs.processes import Program

_WARM_UP_CALLS = 3


class WrongResult(Exception):
    """A system lost a job or returned another job's result."""


@dataclass(frozen=True)
class Workload:
    """A system's running processes. No two jobs have the same input, so none can reuse an earlier result.

    Attributes:
        settle_seconds: How long the system keeps working after the caller has its results. That CPU time counts too.
    """

    server_pids: Sequence[int]
    caller: Program
    worker: Program
    settle_seconds: float
    _numbers: Iterator[int] = field(default_factory=itertools.count)

    def warm_up(self, commands: Sequence[str], jobs: int) -> None:
        """Declare the queues, open connections and start threads before anything is measured."""
        for command in commands:
            self._run(command, self._inputs(jobs))
        time.sleep(self.settle_seconds)

    def gather(self, command: str, jobs: int) -> dict[str, float]:
        """Return the jobs per second, and the CPU milliseconds per job of the servers, caller and worker together."""
        pids = [*self.server_pids, self.caller.pid, self.worker.pid]
        before = cpu_seconds(pids)
        seconds = self._run(command, self._inputs(jobs))
        time.sleep(self.settle_seconds)
        return {f"{command}.rate": jobs / seconds, f"{command}.cpu_ms": 1000 * (cpu_seconds(pids) - before) / jobs}

    def latency(self, calls: int) -> dict[str, float]:
        """Return the median milliseconds from sending one job to an idle queue until the caller has its result."""
        durations = []
        for _ in range(_WARM_UP_CALLS + calls):
            time.sleep(random.uniform(0.01, 0.02))  # a fixed pause would fall into step with a worker that polls
            durations.append(self._run("call", next(self._numbers)))
        return {"latency_ms": 1000 * statistics.median(durations[_WARM_UP_CALLS:])}

    def _inputs(self, jobs: int) -> list[int]:
        return list(itertools.islice(self._numbers, jobs))

    def _run(self, command: str, given: int | list[int]) -> float:
        """Return the command's duration in seconds. The handlers return their input, so the command must too."""
        reply = self.caller.ask(command, given, needs=self.worker)
        if reply.result != given:
            raise WrongResult(f"{command} returned {reply.result!r:.200} for {given!r:.200}")
        return reply.seconds
