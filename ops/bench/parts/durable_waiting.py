"""Measure what durable jobs that wait for a message cost a node in memory, disk and restart time."""

import asyncio
import random
import time
from base64 import b64encode
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import uvloop

from chaos.harness.local_cluster import LocalCluster, local_cluster
from chaos.harness.waiting import eventually
from ops.bench.framework.figures import Figure, RejectedRun
from ops.bench.framework.load import UnexpectedResponse
from ops.bench.framework.memory import memory_bytes
from ops.bench.framework.offline_node import snapshot_bytes
from ops.bench.framework.rounds import OURS, Bench
from ops.bench.http_client import SpaceConnection
from ops.bench.workloads import PAYLOAD, Target

_TURNS = 20
_BODY_CHARACTERS = {"model": 1_700, "step": 140, "outcome": 1_160}
_HISTORY_BYTES = _TURNS * sum(_BODY_CHARACTERS.values())
_CLIENTS = 4
SETTLE_SECONDS = 2.0  # lets background snapshot writes finish

# Starts the stream of an admitted task, and returns the write that goes with its records.
WriteStream = Callable[[SpaceConnection, Any], Awaitable[object]]


def measure_waiting(bench: Bench) -> list[Figure]:
    """Raises RejectedRun if a job takes half as much memory as its bodies would."""
    jobs = 20 if bench.quick else 10_000
    with local_cluster(1) as cluster:
        target, empty = Target.create(cluster), _memory(cluster)
        task_ids = uvloop.run(add_jobs(target, jobs))
        time.sleep(SETTLE_SECONDS)
        running, disk = _memory(cluster), snapshot_bytes(cluster.data / "n1/data")

        def restart() -> dict[str, float]:
            seconds = restart_node(target, task_ids)
            return {"seconds": seconds, "kB": (_memory(cluster) - empty) / jobs / 1000}

        rounds = bench.alternate({OURS: restart}, rounds=3)
    memory = [
        Figure("Memory per waiting job, while running", "kB", [round((running - empty) / jobs / 1000, 3)]),
        rounds.figure("Memory per waiting job, after a restart", "kB", "kB"),
    ]
    if not bench.quick and (most := max(figure.value for figure in memory)) > _HISTORY_BYTES / 2000:
        raise RejectedRun(f"a waiting job takes {most:.0f} kB of memory, so its bodies may have stayed there.")
    return [
        *memory,
        Figure("Disk per waiting job", "kB", [round(disk / jobs / 1000, 3)]),
        rounds.figure(f"Restart with {jobs:,} waiting jobs", "seconds", "s"),
    ]


def restart_node(target: Target, task_ids: Sequence[str]) -> float:
    """Kill the node. Return the seconds that its new process takes to return the oldest and the newest history."""
    cluster = target.cluster
    killed = cluster.pids()
    cluster.kill_leader()
    eventually(lambda: set(cluster.pids()) - set(killed), within_seconds=30, what="the node's new process")
    began = time.perf_counter()
    cluster.wait_all_ready()
    for task_id in (task_ids[0], task_ids[-1]):
        uvloop.run(_resume(target, task_id))
    return time.perf_counter() - began


def _memory(cluster: LocalCluster) -> int:
    return memory_bytes(cluster.leader_pid())


def _history(task_id: str) -> list[dict[str, Any]]:
    """Return the records of an agent that waits after its last turn. Like real bodies, these are base64 of noise."""
    noise, records = random.Random(task_id), list[dict[str, Any]]()

    def add(kind: str, name: str, characters: int, **fields: object) -> None:
        body = b64encode(noise.randbytes(characters * 3 // 4)).decode()
        records.append({"number": len(records) + 1, "kind": kind, "name": name, "body": body, **fields})

    for _ in range(_TURNS):
        usage = {"durationMs": 2_000, "inputTokens": 9_000, "outputTokens": 200, "cost": "0.0245"}
        add("model", "gpt-4o", _BODY_CHARACTERS["model"], **usage)
        add("step", "read_file", _BODY_CHARACTERS["step"])
        add("outcome", "read_file", _BODY_CHARACTERS["outcome"], ends=len(records))
    add("wait", "approval", _BODY_CHARACTERS["step"])
    return records


async def add_jobs(target: Target, jobs: int, write_stream: WriteStream | None = None) -> list[str]:
    """Submit jobs, append their histories and postpone them. Return their IDs."""
    task_ids = []

    async def add_share(first: int) -> None:
        async with connect(target.cluster) as connection:
            for _ in range(first, jobs, _CLIENTS):
                submit = {**target.queue, "taskKey": connection.new_key(), "input": PAYLOAD}
                await connection.request("POST", "/tasks", submit, 201)
                async with _attempt(connection, target) as task:
                    append = {"token": task["token"], "format": 1, "records": _history(task["taskId"])}
                    if write_stream is not None:
                        append["stream"] = await write_stream(connection, task)
                    await connection.request("POST", f"/messages/{task['messageId']}/steps", append)
                task_ids.append(task["taskId"])

    await asyncio.gather(*map(add_share, range(_CLIENTS)))
    return task_ids


async def _resume(target: Target, task_id: str) -> None:
    """Wake a job and read its history, as a worker does. Raises UnexpectedResponse unless it has all its bodies."""
    async with connect(target.cluster) as connection:
        await connection.request("POST", f"/tasks/{task_id}/wake", {})
        async with _attempt(connection, target) as task:
            page = await connection.request("GET", f"/tasks/{task_id}/steps?bodies=true&token={task['token']}")
    if [each.get("body") for each in page["records"]] != [each["body"] for each in _history(task_id)]:
        raise UnexpectedResponse(f"the node did not return the history of {task_id}: {page!r:.300}")


def connect(cluster: LocalCluster) -> AbstractAsyncContextManager[SpaceConnection]:
    return SpaceConnection(cluster.space_path, cluster.api_key).open(cluster.nodes[0].port)


@asynccontextmanager
async def _attempt(connection: SpaceConnection, target: Target) -> AsyncIterator[Any]:
    """Admit the next job, and postpone it for three days on exit."""
    admit = {**target.queue, **target.lease("worker-1"), "historyFormat": 1}
    yield (task := await connection.request("POST", "/tasks/admit", admit))
    postpone = {"token": task["token"], "delayMs": 3 * 86_400_000}
    await connection.request("POST", f"/messages/{task['messageId']}/postpone", postpone)
