"""Measure the memory of the waiting jobs of the part `durable`, with and without 10 kB of streamed text."""

import time
from typing import Any

import uvloop

from chaos.harness.local_cluster import LocalCluster, local_cluster
from ops.bench.framework.memory import memory_bytes
from ops.bench.http_client import SpaceConnection
from ops.bench.jobs.workload import WrongResult
from ops.bench.parts.durable_waiting import SETTLE_SECONDS, add_jobs, connect, restart_node
from ops.bench.workloads import Target

_PIECES = 400  # of 25 bytes
_PIECES_PER_PART = 20  # which makes one part for each of the history's model calls


def waiting_turn(jobs: int, *, stream: bool) -> dict[str, float]:
    """Return the kB per job while the node is running, and after its restart. Raises WrongResult."""
    with local_cluster(1) as cluster:
        target = Target.create(cluster)
        empty = memory_bytes(cluster.leader_pid())
        task_ids = uvloop.run(add_jobs(target, jobs, _write_stream if stream else None))
        time.sleep(SETTLE_SECONDS)
        running = memory_bytes(cluster.leader_pid())
        restart_node(target, task_ids)
        restarted = memory_bytes(cluster.leader_pid())
        if stream:
            uvloop.run(_check(cluster, task_ids[:: max(1, jobs // 100)]))
    return {"running": (running - empty) / jobs / 1000, "restarted": (restarted - empty) / jobs / 1000}


def _pieces(task_id: str) -> list[dict[str, str]]:
    return [
        {"key": f"{index // _PIECES_PER_PART:012x}", "text": f"{index:03} {task_id:>21.21}"} for index in range(_PIECES)
    ]


async def _write_stream(connection: SpaceConnection, task: Any) -> dict[str, Any]:
    """Append half of a job's pieces, and return the write of the others, which goes with its records."""
    pieces = _pieces(task["taskId"])
    half = _PIECES // 2
    write = {"messageId": task["messageId"], "token": task["token"], "stream": {"first": 1, "pieces": pieces[:half]}}
    await connection.request("POST", "/streams/append", {"writes": [write]})
    return {"first": half + 1, "pieces": pieces[half:]}


async def _check(cluster: LocalCluster, task_ids: list[str]) -> None:
    async with connect(cluster) as connection:
        for task_id in task_ids:
            reply = await connection.request("POST", "/streams/read", {"streams": [{"taskId": task_id}]})
            text = "".join(piece["text"] for page in reply["pages"] for piece in page["pieces"])
            if text != "".join(piece["text"] for piece in _pieces(task_id)):
                raise WrongResult(f"the stream of {task_id} has other text after a restart: {reply!r:.300}")
