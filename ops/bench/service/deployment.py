"""Run the gather service without throttling, and send it requests as its page does."""

import asyncio
import json
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from decimal import Decimal

import aiohttp

from chaos.harness import cli
from chaos.harness.builds import tree_environ
from chaos.harness.http import call
from chaos.harness.local_cluster import LocalCluster, local_cluster
from chaos.harness.ports import PortBlock
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually
from chaos.testbed.gather_service.provider import GATHER_SERVICE, ResearchProvider
from chaos.testbed.service import Service
from ops.bench.framework.load import UnexpectedResponse

CUSTOMERS = 50
CALLS_PER_REQUEST = 8  # a plan, six steps and a report
_RAISED_LIMITS = (
    ("openai:rpm", "--max=1000000"),
    ("openai:tpm", "--max=1000000000"),
    ("per-customer", "--limit=1000000", "--warn-at=0"),
)
_ELECTION_TIMEOUT_MS = "2500,5000"  # a saturated leader must not be replaced during a turn
_COUNTER = "sdk-requests"
_WAIT_SECONDS = 300


def customer_of(number: int, customers: int = CUSTOMERS) -> str:
    return f"customer-{number % customers:02d}"


def id_of(number: int) -> str:
    """Return the ID of a request, which is also its question."""
    return f"request-{number:09d}"


@dataclass
class Deployment:
    """A cluster, a mock provider, a worker and a front end.

    Attributes:
        requests: How many requests were sent. They are numbered from 0.
        customers: How many customers take turns to send them.
    """

    cluster: LocalCluster
    provider: ResearchProvider
    service: Service
    requests: int = 0
    customers: int = CUSTOMERS

    def serve(self, requests: int, at_once: int = 1) -> None:
        """Send requests and wait for their reports. Raises an exception unless all succeed."""
        numbers = iter(range(self.requests, self.requests + requests))
        self.requests += requests

        async def send_all() -> None:
            connector = aiohttp.TCPConnector(limit=0)
            async with aiohttp.ClientSession(self.service.url, connector=connector, raise_for_status=True) as session:

                async def send_some() -> None:
                    for number in numbers:
                        customer = customer_of(number, self.customers)
                        await asyncio.wait_for(_request_report(session, customer, id_of(number)), _WAIT_SECONDS)

                await asyncio.gather(*(send_some() for _ in range(at_once)))

        asyncio.run(send_all())

    def sdk_requests(self) -> int:
        """Return how many HTTP requests the worker and the front end have sent to the cluster."""
        if not (count := (self.service.directory / _COUNTER).stat().st_size):
            raise RuntimeError("no request was counted: aiohttp no longer sends them with ClientRequest.send")
        return count

    @contextmanager
    def idle_streams(self, streams: int, over_seconds: float) -> Iterator[None]:
        """Keep progress streams open on the leader. Raises RuntimeError on exit if they have not lasted."""
        command = [sys.executable, "-m", "ops.bench.service.idle_streams", str(streams), str(over_seconds)]
        environ = tree_environ() | dict(self.service.environment) | {"RUNSTATE_RUN": "idle-streams"}
        leader = [self.cluster.leader()]
        expected = streams + self.cluster.metric("runstate_long_polls", leader)
        program = Program("idle streams", command, self.service.directory / "streams.log", environ=environ)
        try:
            eventually(
                lambda: not program.alive or self.cluster.metric("runstate_long_polls", leader) >= expected,
                within_seconds=_WAIT_SECONDS,
                what=program.log_tail,
            )
            yield
            if not program.alive:
                raise RuntimeError(program.log_tail())
        finally:
            program.close()

    def check_spending(self) -> None:
        """Raise UnexpectedResponse unless each call was made once, and both budgets were charged exactly the bill."""
        if (calls := self.provider.stats()["calls"]) != CALLS_PER_REQUEST * self.requests:
            raise UnexpectedResponse(f"{self.requests} requests made {calls} calls, not {CALLS_PER_REQUEST} each")
        path = f"{self.cluster.space_path}/spending?by=model&period=all"
        rows = call(self.cluster.leader().url, "GET", path, key=self.cluster.api_key).body["spending"]
        if [Decimal(row["amount"]) for row in rows] != [self.provider.bill] * 2:
            raise UnexpectedResponse(f"the provider billed {self.provider.bill}, but the budgets were charged {rows}")


async def _request_report(session: aiohttp.ClientSession, customer: str, request_id: str) -> None:
    """Submit a request, follow its progress, and approve it when it asks."""
    path = f"/customers/{customer}/requests/{request_id}"
    (await session.put(path, json={"text": request_id})).release()
    update: dict[str, str] = {}
    async with session.get(f"{path}/events") as stream:
        async for line in stream.content:
            if line.startswith(b"data: "):
                update = json.loads(line.removeprefix(b"data: "))
                if update.get("text") == "Waiting for approval":
                    (await session.post(f"{path}/approval")).release()
    if request_id not in update.get("report", ""):
        raise UnexpectedResponse(f"{path} ended with {update} instead of its report")


@contextmanager
def deployment(nodes: int, options: Mapping[str, str] | None = None) -> Iterator[Deployment]:
    """Start and warm up a deployment with these node options. On exit, check its spending and stop it."""
    options = {"election_timeout_ms": _ELECTION_TIMEOUT_MS, **(options or {})}
    with (
        ResearchProvider() as provider,
        local_cluster(nodes, options) as cluster,
        PortBlock() as block,
        ExitStack() as cleanup,
    ):
        # Otherwise chance would decide which node serves the reads and the streams.
        leader, directory = cluster.leader().url, cluster.data.parent
        environment = cluster.environment | {"RUNSTATE_BASE_URL": leader, "RUNSTATE_ENDPOINTS": leader}
        service = Service(environment, directory, provider, block.ports[0], cleanup, examples=GATHER_SERVICE)
        service.wrapper = ("ops.bench.service.counted", str(directory / _COUNTER))
        service.start_worker("worker")
        service.start_web()
        running = Deployment(cluster, provider, service)
        running.serve(1)  # creates the limits
        for arguments in _RAISED_LIMITS:
            if (result := cli.run(directory, "limits", "set", *arguments, environ=environment)).status:
                raise RuntimeError(f"failed to raise {arguments[0]}: {result.err}")
        running.serve(1)
        yield running
        running.check_spending()
