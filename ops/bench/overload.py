"""Overload a cluster with busy SDK clients, and measure what that does to the leases and calls of another space.

    python -m ops.bench.overload [--clients 2400] [--seconds 30] [--runs 5] [--election-timeouts MIN,MAX ...]

The figures are those of ops/docs/reference/capacity.md. Each run has a new cluster. A run without shed requests has
not overloaded the nodes.
"""

import argparse
import asyncio
import math
import random
import resource
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import AsyncExitStack, ExitStack
from itertools import count, product
from multiprocessing import get_context
from typing import Any

import uvloop

from chaos.harness.local_cluster import LocalCluster, deployed_election_timeout_ms, local_cluster
from runstate import AsyncRunstate, Runstate, RunstateError
from runstate_api.cli.core.table import table

# With more clients, or if all start at once, a process cannot read its responses in time, and overloads only itself.
_CLIENTS_PER_PROCESS = 300
_RAMP_SHARE = 1 / 3  # of the measured time, and before it
_HOLDERS, _LEASE_SECONDS = 50, 10
_QUIET_PAUSE_SECONDS = 0.2
_HEADER = ("Calls/s", "Failed calls", "Lost leases", "Elections", "Quiet client's p99, s", "Shed", "Timeout, ms")


async def _echo(key: str) -> str:
    return key


async def _call_in_a_loop(client: Runstate, name: str, seconds: float) -> tuple[int, int]:
    """Return how many calls succeeded in the measured time, and how many failed at any time."""
    since = time.monotonic() + _RAMP_SHARE * seconds
    until = since + seconds
    await asyncio.sleep(random.uniform(0, _RAMP_SHARE * seconds))
    succeeded = failed = 0
    call, numbers = client.once(_echo), count()
    while time.monotonic() < until:
        try:
            await call(f"{name}:{next(numbers)}")
            succeeded += since <= time.monotonic() < until
        except RunstateError:
            failed += 1
    return succeeded, failed


def _run_busy_clients(options: Mapping[str, Any], names: range, seconds: float) -> list[tuple[int, int]]:
    async def run() -> list[tuple[int, int]]:
        return await asyncio.gather(*(_call_in_a_loop(client, name, seconds) for name, client in clients.items()))

    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with ExitStack() as stack:
        clients = {str(name): stack.enter_context(Runstate(**options)) for name in names}
        return uvloop.run(run())


async def _timed_call(client: Runstate, key: str) -> float:
    """Return the duration of a call, or infinity if it fails."""
    began = time.monotonic()
    try:
        await client.once(_echo)(key)
    except RunstateError:
        return math.inf
    return time.monotonic() - began


async def _measure(cluster: LocalCluster, clients: int, seconds: float) -> list[str]:
    busy_space, quiet_space = cluster.create_space("busy"), cluster.create_space("quiet")
    async with AsyncExitStack() as stack:
        quiet = stack.enter_context(Runstate(**quiet_space))
        holders = [await stack.enter_async_context(AsyncRunstate(**quiet_space)) for _ in range(_HOLDERS)]
        leases = [
            await (await holder.scopes.join("holders")).claim(str(number)).acquire(lease_seconds=_LEASE_SECONDS)
            for number, holder in enumerate(holders)
        ]
        processes = math.ceil(clients / _CLIENTS_PER_PROCESS)
        pool = stack.enter_context(ProcessPoolExecutor(processes, get_context("spawn")))
        term = await asyncio.to_thread(cluster.term)
        shares = [range(first, clients, processes) for first in range(processes)]
        busy = asyncio.gather(
            *(asyncio.wrap_future(pool.submit(_run_busy_clients, busy_space, share, seconds)) for share in shares)
        )
        calls: list[asyncio.Task[float]] = []
        while not busy.done():
            calls.append(asyncio.create_task(_timed_call(quiet, str(len(calls)))))
            await asyncio.sleep(_QUIET_PAUSE_SECONDS)
        latencies = sorted(await asyncio.gather(*calls))
        succeeded, failed = map(sum, zip(*(counts for share in await busy for counts in share), strict=True))
        return [
            f"{succeeded / seconds:.0f}",
            str(failed + latencies.count(math.inf)),
            str(sum(lease.signal.is_set() for lease in leases)),
            str(await asyncio.to_thread(cluster.term) - term),
            f"{latencies[math.ceil(0.99 * len(latencies)) - 1]:.2f}",
            f"{await asyncio.to_thread(cluster.metric, 'runstate_requests_shed_total'):.0f}",
        ]


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="ops.bench.overload", description="Measure an overloaded cluster.")
    parser.add_argument("--clients", type=int, default=2400, help="number of busy clients")
    parser.add_argument("--seconds", type=float, default=30, help="measured time of each run")
    parser.add_argument("--runs", type=int, default=5, help="number of runs with each election timeout")
    parser.add_argument(
        "--election-timeouts",
        nargs="+",
        default=[",".join(map(str, deployed_election_timeout_ms()))],
        metavar="MIN,MAX",
        help="values of the node option election_timeout_ms, which take turns",
    )
    options, rows = parser.parse_args(arguments), []
    for _, timeout_ms in product(range(options.runs), options.election_timeouts):
        # Real clients have many addresses, but these share one.
        with local_cluster(3, options={"election_timeout_ms": timeout_ms, "connections_of_address": "0"}) as cluster:
            rows.append([*uvloop.run(_measure(cluster, options.clients, options.seconds)), timeout_ms])
    print(table(_HEADER, rows))


if __name__ == "__main__":
    main()
