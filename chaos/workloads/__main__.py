"""A worker process that runs all workloads concurrently until SIGTERM.

Usage: `python -m chaos.workloads NAME FOLDER FENCED_RESOURCE_ADDRESS SEED`. The SDK's environment
variables identify the cluster.
"""

import asyncio
import signal
import sys
from pathlib import Path

from chaos.testbed.llm_provider import Provider
from chaos.workloads import (
    admission,
    cancel,
    durable,
    expiry,
    gather,
    groups,
    holds,
    hooks,
    late_messages,
    parents,
    partitions,
    pool,
    questions,
    quota,
    schedules,
    streams,
    wakes,
    watch,
)
from chaos.workloads.queue import declare_flaky_queue, declare_queue
from chaos.workloads.registry import ROUNDS
from chaos.workloads.worker import EXPECTED_ERRORS, RUN, Worker

# Concurrent loops per worker. The default is 2.
LANES = dict.fromkeys(("forget", "once-ttl", "task-ttl", "children", "gather", "groups", "timers"), 1)
LANES |= dict.fromkeys(("ledgers", "tenants", "schedules", "wakes", "durable", "late-messages", "parents"), 1)
LANES |= dict.fromkeys(("questions", "streams", "hooks"), 1)
PAUSE_SECONDS = 0.15


async def prepare(worker: Worker) -> None:
    """Join the run and declare the shared resources, retrying while the cluster is unavailable."""
    while not worker.stop.is_set():
        try:
            worker.run = await worker.client.scopes.join(RUN)
            for workload in (cancel, expiry, pool, quota, admission, holds, groups):
                await workload.prepare(worker)
            return
        except EXPECTED_ERRORS:
            await asyncio.sleep(PAUSE_SECONDS)


async def main(provider: Provider, name: str, folder: str, resource_address: str, seed: str) -> None:
    worker = Worker(name, Path(folder), resource_address, seed, provider)
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, worker.stop.set)
    worker.queue, worker.flaky_queue = declare_queue(worker), declare_flaky_queue(worker)
    worker.gather_queue = gather.declare_queue(worker)
    for workload in (partitions, schedules, wakes, durable, late_messages, parents, questions, streams):
        workload.declare_queues(worker)
    await prepare(worker)
    always = [asyncio.create_task(worker.verbs.aserve()), asyncio.create_task(watch.watch(worker))]
    always.append(asyncio.create_task(hooks.serve(worker)))
    rounds = [
        worker.rounds(kind, lane, work, PAUSE_SECONDS)
        for kind, work in ROUNDS.items()
        for lane in range(LANES.get(kind, 2))
    ]
    await asyncio.gather(*rounds)
    for task in always:
        if task.done():
            task.result()
        task.cancel()
    await asyncio.gather(*always, return_exceptions=True)
    await worker.client.aclose()
    for client in (worker.verbs, *worker.node_clients):
        client.close()


if __name__ == "__main__":
    with Provider() as provider:
        asyncio.run(main(provider, *sys.argv[1:]))
