"""Measure the Python SDK's CPU cost per call, and the cost of holding a thousand leases.

    python -m ops.bench.client [--calls 16] [--rounds 5] [--seconds 0.5] [--held 1000] [--held-seconds 20]

The SDK, httpx and a raw connection send the same request. They alternate, so that changes in machine load affect them
equally. The result is the CPU time of the whole process.
"""

import argparse
import asyncio
import json
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass

import httpx

from ops.bench.cluster import BenchCluster, local_cluster
from ops.bench.connection import Connection
from ops.bench.measure import Row, measure
from ops.bench.works import Operation, expect
from runstate import AsyncRunstate, ClaimLease
from runstate_api.cli.core.table import table

NODES = 3
CALLS = 16
HELD = 1000
ROUNDS = 5
HELD_SECONDS = 20.0
MOST_SECONDS = 900.0  # a longer run is considered hung
LEASE_SECONDS = 30  # the SDK's default
_ACQUIRED_AT_ONCE = 32


@dataclass(frozen=True)
class Calls:
    """CPU time per call in microseconds, from the median round.

    Attributes:
        ours_us: The cost of an SDK read.
        change_us: The cost of an SDK write.
        ratio: The SDK's read cost divided by httpx's in the same round.
    """

    in_flight: int
    ours_us: float
    change_us: float
    httpx_us: float
    bare_us: float
    ratio: float


@dataclass(frozen=True)
class Costs:
    """The results. A measurement that was skipped is None.

    Attributes:
        calls: The cost per call.
        held_share: The fraction of a core used while holding the leases.
    """

    calls: Calls | None
    held: int
    held_share: float | None


async def calls(cluster: BenchCluster, client: AsyncRunstate, in_flight: int, rounds: int, seconds: float) -> Calls:
    """Measure linearizable reads of a run, and acquiring and releasing claims."""
    run, node = await client.scopes.create(), cluster.leader()
    path = f"{cluster.space_path}/scopes/{run.id}"
    headers = {"Authorization": f"Bearer {cluster.api_key}"}
    connections = [await Connection.connect(node.host, node.port, cluster.api_key) for _ in range(in_flight)]
    async with httpx.AsyncClient(base_url=node.url, headers=headers) as their_client:

        async def ours() -> None:
            await run.status()

        def changing(number: int) -> Operation:
            claim = run.claim(f"k{number}")

            async def operation() -> None:
                await (await claim.acquire()).release()

            return operation

        async def theirs() -> None:
            answer = await their_client.get(path)
            answer.raise_for_status()
            json.loads(answer.content)

        def bare(connection: Connection) -> Operation:
            async def operation() -> None:
                expect(await connection.request("GET", path), 200)

            return operation

        kinds: Mapping[str, Sequence[Callable[[], Awaitable[None]]]] = {
            "ours": [ours] * in_flight,
            "changes": [changing(number) for number in range(in_flight)],
            "httpx": [theirs] * in_flight,
            "bare": [bare(connection) for connection in connections],
        }
        found: dict[str, list[float]] = {name: [] for name in kinds}
        for _ in range(rounds):
            for name, operations in kinds.items():
                found[name].append(_us_a_call(await measure(name, "leader", operations, [], seconds)))
    for connection in connections:
        connection.close()
    ratio = statistics.median(ours / theirs for ours, theirs in zip(found["ours"], found["httpx"], strict=True))
    ours_us, pair_us, httpx_us, bare_us = (statistics.median(found[name]) for name in kinds)
    return Calls(in_flight, ours_us, pair_us / 2, httpx_us, bare_us, ratio)


def _us_a_call(row: Row) -> float:
    return 1e6 * statistics.median(window.client_cpu / window.per_second for window in row.windows)


async def held_share(client: AsyncRunstate, count: int, seconds: float) -> float:
    """Return the fraction of a core used to hold leases. Raises RuntimeError if a lease is lost."""
    run, some = await client.scopes.create(), asyncio.Semaphore(_ACQUIRED_AT_ONCE)

    async def hold(number: int) -> ClaimLease:
        async with some:
            return await run.claim(f"held-{number}").acquire(lease_seconds=LEASE_SECONDS)

    leases = await asyncio.gather(*[hold(number) for number in range(count)])
    cpu_before, began = time.process_time(), time.perf_counter()
    await asyncio.sleep(seconds)
    share = (time.process_time() - cpu_before) / (time.perf_counter() - began)
    lost = sum(lease.is_lost for lease in leases)
    if lost:
        raise RuntimeError(f"{lost} of {count} leases were lost")
    return share


def run(in_flight: int, rounds: int, seconds: float, held: int, held_seconds: float) -> Costs:
    """Run the benchmark on a new cluster. Pass 0 for `in_flight` or `held` to skip that measurement."""

    async def main(cluster: BenchCluster) -> Costs:
        space_id = cluster.space_path.rpartition("/")[2]
        urls = [node.url for node in cluster.nodes]
        async with (
            asyncio.timeout(MOST_SECONDS),
            AsyncRunstate(api_key=cluster.api_key, space_id=space_id, endpoints=urls) as client,
        ):
            called = await calls(cluster, client, in_flight, rounds, seconds) if in_flight else None
            return Costs(called, held, await held_share(client, held, held_seconds) if held else None)

    with local_cluster(NODES) as cluster:
        return asyncio.run(main(cluster))  # asyncio's default loop, as most users have


def report(costs: Costs) -> str:
    """Format the results as text."""
    lines = []
    if costs.calls is not None:
        figures = costs.calls
        heads = ("IN FLIGHT", "READ US", "CHANGE US", "HTTPX US", "RATIO", "BARE US")
        cells = (
            f"{figures.ours_us:.0f}",
            f"{figures.change_us:.0f}",
            f"{figures.httpx_us:.0f}",
            f"{figures.ratio:.2f}",
            f"{figures.bare_us:.0f}",
        )
        lines.append(f"Processor time of a call:\n{table(heads, [(str(figures.in_flight), *cells)])}")
    if costs.held_share is not None:
        lines.append(
            f"{costs.held} leases of {LEASE_SECONDS} s are held and renewed with {costs.held_share:.2%} of a core"
        )
    return "\n".join(lines)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="ops.bench.client", description="Measure the Python SDK's CPU cost.")
    parser.add_argument("--calls", type=int, default=CALLS, help="concurrent calls; 0 skips this measurement")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="number of rounds")
    parser.add_argument("--seconds", type=float, default=0.5, help="duration of each of a round's three windows")
    parser.add_argument("--held", type=int, default=HELD, help="leases to hold; 0 skips this measurement")
    parser.add_argument("--held-seconds", type=float, default=HELD_SECONDS, help="how long to hold the leases")
    given = parser.parse_args(arguments)
    print(report(run(given.calls, given.rounds, given.seconds, given.held, given.held_seconds)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
