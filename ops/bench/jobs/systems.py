"""One turn of each system.

A turn starts fresh servers and programs and stops them again, so that no system polls or cleans up during another's.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from chaos.harness.local_cluster import LocalCluster, local_cluster
from ops.bench.jobs.processes import caller_and_worker
from ops.bench.jobs.workload import Workload
from ops.bench.peers.postgres import postgres_server
from ops.bench.peers.redis import redis_server

# Our nodes write changed records to their snapshots up to half a second later. A peer has at most some acks left.
_OUR_SETTLE_SECONDS = 0.8
_PEER_SETTLE_SECONDS = 0.1


@dataclass(frozen=True)
class Sizes:
    """The number of jobs in each measurement. `serial_gather` is for concurrency 1, and `calls` for latency."""

    warm_up: int
    gather: int
    serial_gather: int
    large_gather: int
    calls: int


def runstate_turn(sizes: Sizes) -> dict[str, float]:
    values: dict[str, float] = {}
    gathers = dict.fromkeys(["gather", "gather_async", "gather_with_progress"], sizes.gather)
    gathers["gather_serial"] = sizes.serial_gather
    with _runstate() as (cluster, workload):
        workload.warm_up(list(gathers), sizes.warm_up)
        for command, jobs in gathers.items():
            before = _read_counters(cluster, workload)
            values |= workload.gather(command, jobs)
            for name, count in _read_counters(cluster, workload).items():
                values[f"{command}.{name}"] = (count - before[name]) / jobs
        return values | workload.latency(sizes.calls)


def gather_turn(warm_up: int, jobs: int, worker_flags: Sequence[str] = ()) -> dict[str, float]:
    with _runstate(worker_flags) as (_, workload):
        workload.warm_up(["gather"], warm_up)
        return workload.gather("gather", jobs)


def celery_turn(pool_flags: Sequence[str], sizes: Sizes) -> dict[str, float]:
    with redis_server() as redis, caller_and_worker("with_celery", [redis.url], pool_flags) as (caller, worker):
        return _measure_peer(Workload([redis.pid], caller, worker, _PEER_SETTLE_SECONDS), ["gather"], sizes)


def postgres_turn(module: str, sizes: Sizes) -> dict[str, float]:
    """Measure one of the systems that keep their jobs in PostgreSQL."""
    with postgres_server() as postgres, caller_and_worker(module, [postgres.url]) as (caller, worker):
        workload = Workload(postgres.pids, caller, worker, _PEER_SETTLE_SECONDS)
        return _measure_peer(workload, ["gather", "gather_async"], sizes)


def _measure_peer(workload: Workload, commands: Sequence[str], sizes: Sizes) -> dict[str, float]:
    values: dict[str, float] = {}
    workload.warm_up(commands, sizes.warm_up)
    for command in commands:
        values |= workload.gather(command, sizes.gather)
    return values | workload.latency(sizes.calls)


@contextmanager
def _runstate(worker_flags: Sequence[str] = ()) -> Iterator[tuple[LocalCluster, Workload]]:
    with (
        local_cluster(3) as cluster,
        caller_and_worker("with_runstate", [], worker_flags, cluster.environment) as (caller, worker),
    ):
        yield cluster, Workload(cluster.pids(), caller, worker, _OUR_SETTLE_SECONDS)


def _read_counters(cluster: LocalCluster, workload: Workload) -> dict[str, float]:
    leader = [cluster.leader()]
    return {
        "requests": sum(program.ask("count_requests").result for program in (workload.caller, workload.worker)),
        "entries": cluster.metric("runstate_raft_applied_index", leader),
        "operations": cluster.metric("runstate_raft_operations_applied_total", leader),
    }
