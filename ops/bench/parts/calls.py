"""Measure the latency that the Python SDK's decorators add to a call, and compare their stack with the baseline."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from chaos.harness.builds import ROOT, baseline_commit, tree_environ, unpack_baseline
from chaos.harness.local_cluster import LocalCluster, local_cluster
from chaos.harness.scratch import scratch_directory
from ops.bench.framework.figures import Figure
from ops.bench.framework.rounds import OURS, Bench

# Labels by the case's name in `caller.py`.
SINGLE_CASES = {
    "once": "`@once`",
    "known": "`@once` with a known result",
    "limit": "`@limit`",
    "slots": "`@slots`",
    "budget": "`@budget`",
}
_WARM_UP_CALLS = 10
_SETTLE_SECONDS = 0.05  # for requests that the SDK sends after a call has returned


def measure(bench: Bench) -> list[Figure]:
    calls, baseline = 10 if bench.quick else 200, f"runstate at `{baseline_commit()[:7]}`"
    with scratch_directory("baseline") as tree, _caller(ROOT) as current, _caller(unpack_baseline(tree)) as earlier:
        stack = bench.alternate(
            {OURS: partial(current.turn, "stack", calls), baseline: partial(earlier.turn, "stack", calls)}
        )
        singles = bench.alternate({case: partial(current.turn, case, calls) for case in SINGLE_CASES})
    return [
        stack.figure(
            "Latency added by four stacked decorators", "median_ms", "ms", peers={baseline: 0.4}, headline=True
        ),
        *(
            singles.figure(f"Latency added by {label}", "median_ms", "ms", ours=case, headline=case == "once")
            for case, label in SINGLE_CASES.items()
        ),
        stack.figure("Log operations of four stacked decorators", "operations", "", peers={baseline: None}, target=2),
        *(
            singles.figure(f"Log operations of {label}", "operations", "", ours=case)
            for case, label in SINGLE_CASES.items()
        ),
    ]


@dataclass(frozen=True)
class _Caller:
    """A cluster and a running `caller.py` of the same build."""

    cluster: LocalCluster
    process: "subprocess.Popen[str]"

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
def _caller(tree: Path) -> Iterator[_Caller]:
    with local_cluster(3, tree) as cluster:
        # Both builds call their leader. Otherwise chance would decide which of them pays for forwarding.
        leader = cluster.leader().url
        environ = tree_environ(tree) | cluster.environment
        environ |= {"RUNSTATE_BASE_URL": leader, "RUNSTATE_ENDPOINTS": leader, "RUNSTATE_RUN": "bench"}
        environ["PYTHONPATH"] = os.fspath(tree / "sdk")
        command = [sys.executable, "-P", str(Path(__file__).with_name("caller.py"))]
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environ, text=True
        ) as process:
            try:
                yield _Caller(cluster, process)
            finally:
                process.kill()
