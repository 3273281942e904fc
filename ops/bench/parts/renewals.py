"""Keep 10,000 ten-second leases alive, renewing each after a third of its duration.

The first measurement sends 100 renewals per request, as the SDK does for one process. The second sends one per request,
as 10,000 processes with one lease each would.
"""

import asyncio
import time
from collections.abc import Sequence

import psutil
import uvloop

from ops.bench.cluster import BenchCluster, local_cluster
from ops.bench.connection import Connection
from ops.bench.figures import Figure, Given
from ops.bench.lapses import CONNECTIONS, LEASE_S, RENEWED_EVERY_S, Claims
from ops.bench.works import UnexpectedAnswer, json_bytes, open_place

LIVE = 10_000
TOGETHER = 100  # renewals per request
SHARE_MOST = 60.0  # of a core, in percent
_FIRST_S = 600  # initial lease, long enough that none expires before its first renewal
_WATCHED_SECONDS = LEASE_S + 2.0  # long enough for an unrenewed lease to expire


def figures(_: Given) -> list[Figure]:
    """Measure the number of lost leases and the leader's CPU usage."""
    with local_cluster(3) as cluster, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(_figures(cluster))


async def _figures(cluster: BenchCluster) -> list[Figure]:
    place, leader = await open_place(cluster), cluster.leader()
    connections = [await Connection.connect(leader.host, leader.port, cluster.api_key) for _ in range(CONNECTIONS)]
    claims = Claims(cluster, connections, place.scope_id)
    tokens = await claims.take([f"k{number}" for number in range(LIVE)], _FIRST_S)
    found = []
    for together, how in ((TOGETHER, f"{TOGETHER} by a request"), (1, "each by a request of its own")):
        renewing = _Renewing(place.space_path, connections, list(tokens.items()), together)
        share = await renewing.share(cluster.leader_pid())
        what = f"{LIVE:,} leases of {LEASE_S} s renewed, {how}"
        found += [
            Figure(f"{what}: lost", "", renewing.lost, 0.0, at_most=True),
            Figure("the same: of a core, the leader", "%", 100 * share, SHARE_MOST, at_most=True),
        ]
    for connection in connections:
        connection.close()
    return found


class _Renewing:
    """Renews all leases every RENEWED_EVERY_S, in evenly spread batches."""

    def __init__(
        self, space_path: str, connections: Sequence[Connection], tokens: Sequence[tuple[str, str]], together: int
    ) -> None:
        self.lost = 0
        self._connections = connections
        self._going = True
        paths = [(f"/claims/{key}/renew", {"token": token, "leaseSeconds": LEASE_S}) for key, token in tokens]
        if together == 1:
            self._requests = [(space_path + path, json_bytes(**body)) for path, body in paths]
        else:
            operations = [{"method": "POST", "path": path, "body": body} for path, body in paths]
            batches = [operations[start : start + together] for start in range(0, len(tokens), together)]
            self._requests = [(f"{space_path}/batch", json_bytes(operations=batch)) for batch in batches]

    async def share(self, leader: int) -> float:
        """Return the fraction of a core that the process uses during the renewals."""
        process = psutil.Process(leader)
        async with asyncio.TaskGroup() as group:
            for place, connection in enumerate(self._connections):
                group.create_task(self._loop(place, connection))
            await asyncio.sleep(RENEWED_EVERY_S)  # until each lease has been renewed once, for LEASE_S
            spent, began = sum(process.cpu_times()[:2]), time.perf_counter()
            await asyncio.sleep(_WATCHED_SECONDS)
            share = (sum(process.cpu_times()[:2]) - spent) / (time.perf_counter() - began)
            self._going = False
        return share

    async def _loop(self, place: int, connection: Connection) -> None:
        mine = self._requests[place :: len(self._connections)]
        pause = RENEWED_EVERY_S / len(mine)
        due = time.perf_counter() + pause * place / len(self._connections)
        while self._going:
            for path, body in mine:
                await asyncio.sleep(max(due - time.perf_counter(), 0.0))
                answer = await connection.request("POST", path, body)
                if answer.status not in {200, 409}:
                    raise UnexpectedAnswer(f"HTTP {answer.status}: {answer.body[:300]!r}")
                self.lost += answer.body.count(b'"STALE_CLAIM"')
                due += pause
