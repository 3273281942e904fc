"""Measure the memory and disk use of each kind of record and the CPU time of each write.

    python -m ops.bench.sizes [--records 10000]

The figures are those of ops/docs/reference/deployment.md. They include a record's events and its idempotency record.
They are measured per process, so other load on the machine barely affects them.
"""

import argparse
import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass

import psutil
import uvloop

from chaos.harness.local_cluster import LocalCluster, local_cluster
from ops.bench import workloads
from ops.bench.framework.cpu import cpu_seconds
from ops.bench.framework.load import Client, Operation
from ops.bench.http_client import SpaceConnection
from ops.bench.workloads import PAYLOAD, Target, Workload
from runstate_api.cli.core.table import table

_CLIENTS = 16
_SETTLE_SECONDS = 2.0  # lets background snapshot writes finish
_HEADER = ("Record", "Memory B", "Disk B", "Written B/write", "Leader µs/write", "Follower µs/write")


def _held_claim(connection: SpaceConnection, target: Target) -> Operation:
    lease = target.lease(connection.new_key(), seconds=3600)

    async def operation() -> None:
        await connection.request("POST", "/claims", {"key": connection.new_key(), **lease}, 201)

    return operation


def _once_result(connection: SpaceConnection, target: Target) -> Operation:
    lease = target.lease(connection.new_key())

    async def operation() -> None:
        key = connection.new_key()
        token = (await connection.request("POST", "/once/acquire", {"key": key, **lease}))["token"]
        complete = {"key": key, "scopeId": target.scope_id, "token": token, "result": {"ok": True}}
        await connection.request("POST", "/once/complete", complete)

    return operation


def _pending_task(connection: SpaceConnection, target: Target) -> Operation:
    async def operation() -> None:
        submit = {**target.queue, "taskKey": connection.new_key(), "input": PAYLOAD}
        await connection.request("POST", "/tasks", submit, 201)

    return operation


# For each kind of record: the workload that creates one, and its number of writes.
_KINDS: dict[str, tuple[Workload, int]] = {
    "Run": (workloads.create_run, 1),
    "Held claim": (_held_claim, 1),
    "Once call with its result": (_once_result, 2),
    "Pending task": (_pending_task, 1),
}


@dataclass(frozen=True)
class _Usage:
    """What a node has used so far, in bytes and seconds."""

    memory: int
    disk: int
    written: int
    cpu: float

    @classmethod
    def read(cls, cluster: LocalCluster, pid: int) -> _Usage:
        process = psutil.Process(pid)
        (directory,) = (path for path in cluster.data.glob("n*/data") if (path / "lock").read_text() == str(pid))
        disk = sum(512 * file.stat().st_blocks for file in directory.glob("image/*/*"))
        return cls(process.memory_info().rss, disk, process.io_counters().write_bytes, cpu_seconds([pid]))


def _measure_kind(target: Target, kind: str, records: int) -> list[str]:
    cluster, (workload, writes_per_record) = target.cluster, _KINDS[kind]
    leader = cluster.leader_pid()
    follower = next(pid for pid in cluster.pids() if pid != leader)
    before, follower_before = _Usage.read(cluster, leader), cpu_seconds([follower])
    uvloop.run(_create(target.client(workload), records))
    time.sleep(_SETTLE_SECONDS)
    after, writes = _Usage.read(cluster, leader), records * writes_per_record
    values = (
        (after.memory - before.memory) / records,
        (after.disk - before.disk) / records,
        (after.written - before.written) / writes,
        1e6 * (after.cpu - before.cpu) / writes,
        1e6 * (cpu_seconds([follower]) - follower_before) / writes,
    )
    return [kind, *(f"{value:,.0f}" for value in values)]


async def _create(client: Client, records: int) -> None:
    async def create_share(number: int) -> None:
        async with client(number) as operation:
            for _ in range(number, records, _CLIENTS):
                await operation()

    await asyncio.gather(*map(create_share, range(_CLIENTS)))


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="ops.bench.sizes", description="Measure record sizes and CPU costs.")
    parser.add_argument("--records", type=int, default=10_000, help="number of records of each kind")
    records = parser.parse_args(arguments).records
    with local_cluster(3) as cluster:
        target = Target.create(cluster)
        print(table(_HEADER, [_measure_kind(target, kind, records) for kind in _KINDS]))


if __name__ == "__main__":
    main()
