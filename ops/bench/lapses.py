"""Measure renewal latency while many other leases expire in the same second.

    python -m ops.bench.lapses [--lapsing 20000] [--live 10000]

All claims have ten-second leases. Each live claim is renewed by its own request after a third of its lease, and the
renewals are spread evenly. The other claims are acquired within about a second and never renewed. The results are the
renewal latency before and during the expiries, and the delay until the last expiry is recorded.
"""

import argparse
import asyncio
import json
import statistics
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import uvloop

from ops.bench.cluster import BenchCluster, local_cluster
from ops.bench.connection import Answer, Connection
from ops.bench.works import UnexpectedAnswer

NODES = 3
LEASE_S = 10
RENEWED_EVERY_S = LEASE_S / 3
CONNECTIONS = 48  # for renewals
TAKERS = 4
BEGINNING_S = 600  # initial lease of the live claims
BATCH = 250  # claims acquired per request
FRESH_S = 2.0  # warm-up before the expiring claims are acquired
LAPSING = 20_000
LIVE = 10_000
_PAGE = 1_000
_QUIET_S = 0.5  # margin on both sides of the baseline window
_PATIENCE_S = 120.0


@dataclass(frozen=True)
class Renewals:
    """Renewal latencies in milliseconds."""

    number: int
    p50_ms: float
    p99_ms: float
    longest_ms: float

    @classmethod
    def of(cls, seconds: Sequence[float]) -> "Renewals":
        took = sorted(1000 * one for one in seconds)
        return cls(len(took), statistics.median(took), took[int(0.99 * len(took))], took[-1])

    def __str__(self) -> str:
        return (
            f"{self.number} renewals, p50 {self.p50_ms:.1f} ms, p99 {self.p99_ms:.1f} ms, "
            f"longest {self.longest_ms:.0f} ms"
        )


@dataclass(frozen=True)
class Lapses:
    """The results.

    Attributes:
        before: Renewal latency before the expiries.
        meanwhile: Renewal latency during the expiries.
        taken_s: The time taken to acquire the expiring claims.
        gone_s: The time from LEASE_S after the last acquisition until all expiries were recorded.
    """

    lapsing: int
    live: int
    before: Renewals
    meanwhile: Renewals
    taken_s: float
    gone_s: float


class Claims:
    """The claims of one run, accessed through the leader."""

    def __init__(self, cluster: BenchCluster, connections: Sequence[Connection], scope_id: str) -> None:
        self._space = cluster.space_path
        self._connections = connections
        self._scope = scope_id

    async def take(self, keys: Sequence[str], lease_s: int) -> dict[str, str]:
        """Acquire claims in batches and return their tokens by key."""
        tokens: dict[str, str] = {}

        async def one(connection: Connection, batch: Sequence[str]) -> None:
            operations = [{"method": "POST", "path": "/claims", "body": self._claim(key, lease_s)} for key in batch]
            answer = await connection.request("POST", f"{self._space}/batch", _json(operations=operations))
            for key, result in zip(batch, _expect(answer)["results"], strict=True):
                if result["status"] != 201:
                    raise UnexpectedAnswer(f"{key}: {result}")
                tokens[key] = result["body"]["token"]

        batches = [keys[start : start + BATCH] for start in range(0, len(keys), BATCH)]
        left = iter(batches)

        async def loop(connection: Connection) -> None:
            for batch in left:
                await one(connection, batch)

        async with asyncio.TaskGroup() as group:
            for connection in self._connections:
                group.create_task(loop(connection))
        return tokens

    def _claim(self, key: str, lease_s: int) -> dict[str, object]:
        return {"key": key, "scopeId": self._scope, "holder": "b", "holderSession": "b", "leaseSeconds": lease_s}

    async def renew(self, connection: Connection, key: str, token: str) -> None:
        """Renew a claim. Raises UnexpectedAnswer if the lease was lost."""
        body = _json(token=token, leaseSeconds=LEASE_S)
        answer = await connection.request("POST", f"{self._space}/claims/{key}/renew", body)
        if b"STALE_CLAIM" in answer.body:
            raise UnexpectedAnswer(f"the lease of {key} lapsed: too many renewals for this machine, see --live")
        _expect(answer)

    async def lapsed(self, connection: Connection, number: int) -> None:
        """Wait until the given number of further expiries has been recorded."""
        cursor, seen = "", 0
        while seen < number:
            path = f"{self._space}/watch?types=claim.lapsed&limit={_PAGE}{cursor}"
            page = _expect(await connection.request("GET", path))
            seen += len(page["events"])
            cursor = f"&cursor={page['nextCursor']}"

    async def held(self, connection: Connection) -> int:
        """Count the claims that are listed as held."""
        number, cursor = 0, ""
        while True:
            path = f"{self._space}/claims?scopeId={self._scope}&limit={_PAGE}{cursor}"
            page = _expect(await connection.request("GET", path))
            number += len(page["claims"])
            if page.get("nextCursor") is None:
                return number
            cursor = f"&cursor={page['nextCursor']}"


class Renewing:
    """Renews each claim every RENEWED_EVERY_S, evenly spread, with one request in flight per connection."""

    def __init__(self, claims: Claims, connections: Sequence[Connection], tokens: dict[str, str]) -> None:
        self._claims = claims
        self._connections = connections
        self._tokens = list(tokens.items())
        self._going = True
        self.took: list[tuple[float, float]] = []  # (scheduled start, latency)

    async def run(self) -> None:
        """Renew until `stop`. Latency counts from the scheduled start, to avoid coordinated omission."""
        async with asyncio.TaskGroup() as group:
            for place, connection in enumerate(self._connections):
                group.create_task(self._loop(connection, self._tokens[place :: len(self._connections)], place))

    def stop(self) -> None:
        self._going = False

    async def _loop(self, connection: Connection, tokens: Sequence[tuple[str, str]], place: int) -> None:
        pause_s = RENEWED_EVERY_S / len(tokens)
        due = time.perf_counter() + pause_s * place / len(self._connections)
        while self._going:
            for key, token in tokens:
                await asyncio.sleep(max(due - time.perf_counter(), 0.0))
                await self._claims.renew(connection, key, token)
                self.took.append((due, time.perf_counter() - due))
                due += pause_s
                if not self._going:
                    return


async def measure(cluster: BenchCluster, lapsing: int, live: int) -> Lapses:
    """Measure once. Raises UnexpectedAnswer if a live claim is lost, or TimeoutError if the rest do not expire."""
    leader = await asyncio.to_thread(cluster.leader)
    opened = [await Connection.connect(leader.host, leader.port, cluster.api_key) for _ in range(CONNECTIONS + TAKERS)]
    renewing_on, others = opened[:CONNECTIONS], opened[CONNECTIONS:]
    made = await others[0].request("PUT", f"{cluster.space_path}/runs/lapses", b"{}")
    claims = Claims(cluster, others, json.loads(made.body)["id"])
    tokens = await claims.take([f"live-{number}" for number in range(live)], BEGINNING_S)
    renewing = Renewing(claims, renewing_on, tokens)
    async with asyncio.timeout(_PATIENCE_S), asyncio.TaskGroup() as group:
        group.create_task(renewing.run())
        await asyncio.sleep(FRESH_S)
        began = time.perf_counter()
        await claims.take([f"lapsing-{number}" for number in range(lapsing)], LEASE_S)
        taken = time.perf_counter()
        await claims.lapsed(others[0], lapsing)
        gone = time.perf_counter()
        renewing.stop()
    held = await claims.held(others[0])
    if held != live:
        raise UnexpectedAnswer(f"{live} claims were renewed and {held} are held")
    for connection in opened:
        connection.close()
    first_end = began + LEASE_S
    before = [took for at, took in renewing.took if taken + _QUIET_S < at < first_end - _QUIET_S]
    meanwhile = [took for at, took in renewing.took if first_end < at < gone]
    return Lapses(lapsing, live, Renewals.of(before), Renewals.of(meanwhile), taken - began, gone - taken - LEASE_S)


def report(lapses: Lapses) -> str:
    return (
        f"{lapses.lapsing} leases of {LEASE_S} s, taken within {lapses.taken_s:.1f} s, lapse while {lapses.live} "
        f"others are renewed every {RENEWED_EVERY_S:.1f} s; none of those is lost.\n"
        f"  before:    {lapses.before}\n"
        f"  meanwhile: {lapses.meanwhile}\n"
        f"  all are written down as lapsed {lapses.gone_s:.2f} s after the end of the last lease"
    )


def run(lapsing: int, live: int) -> Lapses:
    """Run the benchmark on a new cluster."""
    with local_cluster(NODES) as cluster, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(measure(cluster, lapsing, live))


def _json(**values: object) -> bytes:
    return json.dumps(values, separators=(",", ":")).encode()


def _expect(answer: Answer) -> dict[str, Any]:
    if answer.status != 200:
        raise UnexpectedAnswer(f"HTTP {answer.status}: {answer.body[:300]!r}")
    body: dict[str, Any] = json.loads(answer.body)
    return body


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="ops.bench.lapses", description="Measure renewals during mass expiry.")
    parser.add_argument("--lapsing", type=int, default=LAPSING, help="leases that expire")
    parser.add_argument("--live", type=int, default=LIVE, help="leases that are renewed")
    given = parser.parse_args(arguments)
    print(report(run(given.lapsing, given.live)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
