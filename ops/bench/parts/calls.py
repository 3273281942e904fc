"""Measure the latency that the Python SDK's decorators add to a call, alone and stacked."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from chaos.harness.builds import ROOT, tree_environ
from chaos.harness.local_cluster import LocalCluster, local_cluster
from ops.bench.framework.figures import Figure
from ops.bench.framework.rounds import Bench

# Labels by the case's name in `caller.py`.
CASES = {
    "once": "`@once`",
    "known": "`@once` with a known result",
    "limit": "`@limit`",
    "slots": "`@slots`",
    "budget": "`@budget`",
    "stack": "all four, stacked",
}
_ROUNDS = 9
_WARM_UP_CALLS = 10
_SETTLE_SECONDS = 0.05  # for requests that the SDK sends after a call has returned


def measure(bench: Bench) -> list[Figure]:
    calls = 10 if bench.quick else 200
    with _caller() as caller:
        rounds = bench.alternate({case: partial(caller.turn, case, calls) for case in CASES}, _ROUNDS)
    return [
        *(rounds.figure(f"Latency added by {label}", "median_ms", "ms", ours=case) for case, label in CASES.items()),
        *(rounds.figure(f"Log operations of {label}", "operations", "", ours=case) for case, label in CASES.items()),
    ]


@dataclass(frozen=True)
class _Caller:
    """A cluster and a running `caller.py`."""

    cluster: LocalCluster
    process: subprocess.Popen[str]

    def turn(self, case: str, calls: int) -> dict[str, float]:
        self._call(case, _WARM_UP_CALLS)
        before = self._log_operations()
        median_ms = self._call(case, calls)
        # Rounded, because the cluster adds a rare operation of its own, such as noting that the API key is in use.
        return {"median_ms": median_ms, "operations": round((self._log_operations() - before) / calls, 1)}

    def _call(self, case: str, calls: int) -> float:
        assert self.process.stdout is not None
        print(case, calls, file=self.process.stdin, flush=True)
        if not (line := self.process.stdout.readline()):
            raise RuntimeError(f"the caller exited with status {self.process.wait()}")
        return float(line)

    def _log_operations(self) -> float:
        time.sleep(_SETTLE_SECONDS)
        return self.cluster.metric("runstate_raft_operations_applied_total", [self.cluster.leader()])


@contextmanager
def _caller() -> Iterator[_Caller]:
    with local_cluster(3) as cluster:
        # Otherwise chance would decide whether the first calls pay for forwarding.
        leader = cluster.leader().url
        environ = tree_environ() | cluster.environment
        environ |= {"RUNSTATE_BASE_URL": leader, "RUNSTATE_ENDPOINTS": leader, "RUNSTATE_RUN": "bench"}
        environ["PYTHONPATH"] = os.fspath(ROOT / "sdk")
        command = [sys.executable, "-P", str(Path(__file__).with_name("caller.py"))]
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environ, text=True
        ) as process:
            try:
                yield _Caller(cluster, process)
            finally:
                process.kill()
