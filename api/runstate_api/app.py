"""Assemble a node's HTTP server, start listening, and shut down gracefully."""

import asyncio
import socket
from dataclasses import fields
from typing import NoReturn

from runstate_api.auth.authentication import Authenticator
from runstate_api.auth.authorization import Authorizer
from runstate_api.auth.credentials import Credentials, load_credentials
from runstate_api.auth.key_last_used import report_used_keys_forever
from runstate_api.auth.rate_limits import RateLimiter
from runstate_api.core.counters import HttpCounters
from runstate_api.core.limits import IDLE_DRAIN_SECONDS, ClientLimits
from runstate_api.core.replica import Replica
from runstate_api.dispatch.admission_control import AdmissionControl
from runstate_api.dispatch.batch import BatchEndpoint
from runstate_api.dispatch.body_guard import BodyGuard
from runstate_api.dispatch.not_found import NotFoundHandler
from runstate_api.dispatch.operations import OperationEndpoint
from runstate_api.dispatch.proposals import WritePath
from runstate_api.dispatch.queries import QueryEndpoint
from runstate_api.endpoints.admin import AdminEndpoints
from runstate_api.endpoints.backup import BackupStream
from runstate_api.endpoints.cluster_health import AlertsEndpoint, ClusterHealthEndpoint
from runstate_api.endpoints.console import ConsolePage
from runstate_api.endpoints.event_stream import EventStream
from runstate_api.endpoints.probes import ProbeEndpoints
from runstate_api.handler import RequestHandler
from runstate_api.http.body import BodyBudget
from runstate_api.http.connection import Connections
from runstate_api.http.connection_limits import ConnectionLimiter, connections_allowed
from runstate_api.http.endpoint import Endpoint
from runstate_api.http.listener import Listener, listen
from runstate_api.http.response import Responder
from runstate_api.http.router import Router
from runstate_api.longpoll.watchers import WatchRegistry
from runstate_api.metrics.endpoint import MetricsPage, NodeCollector
from runstate_api.openapi.document import OpenApiPages
from runstate_api.validation.plan_limits import PlanLimits
from runstate_cluster.config.addresses import parse_address
from runstate_cluster.config.node_config import NodeConfig
from runstate_statemachine.core.declarations import OPERATIONS, QUERIES

CLOSE_SECONDS = 1.0


class HttpServer:
    """The HTTP server of one node.

    Attributes:
        endpoints: Every endpoint that it serves.
        handler: The request handler.
        responder: The response renderer.
    """

    def __init__(
        self, replica: Replica, credentials: Credentials | None = None, limits: ClientLimits | None = None
    ) -> None:
        """Build the server without listening yet.

        Args:
            replica: The replica to serve.
            credentials: Operator keys, metrics keys and the HTTPS certificate. Without them there is no operator API.
            limits: Client limits. By default only the total number of connections is limited.
        """
        credentials, limits = credentials or Credentials(), limits or ClientLimits()
        counters = HttpCounters()
        guard, admission = BodyGuard(replica), AdmissionControl(replica, counters)
        batches, pages = BatchEndpoint(replica, guard, admission, counters), OpenApiPages()
        self._registry = WatchRegistry(replica, limits.polls_of_key)
        probes = ProbeEndpoints(replica, lambda: self.handler.draining)
        collector = NodeCollector(
            replica,
            counters,
            connections=lambda: self._http.limiter.count,
            in_flight=lambda: self.handler.in_flight,
            long_polls=lambda: len(self._registry),
            queued=lambda: {name: lane.queued for name, lane in admission.lanes.items()},
            evicted=lambda: self._http.limiter.evicted,
            https=credentials.https,
        )
        self.responder = responder = Responder(replica)
        self.endpoints: list[Endpoint] = [
            *declared_endpoints(replica, self._registry, admission, counters),
            *probes.endpoints(),
            *AdminEndpoints(replica).endpoints(),
            BackupStream(replica, lambda: self.handler.draining).endpoint(),
            ClusterHealthEndpoint(replica).endpoint(),
            *pages.endpoints(),
            *ConsolePage().endpoints(),
            MetricsPage(collector, replica, credentials).endpoint(),
            EventStream(replica, self._registry, responder).endpoint(),
            batches.endpoint(),
        ]
        router = Router(self.endpoints)
        not_found = NotFoundHandler(router, replica)
        rate_limiter = RateLimiter(limits, Authorizer(replica).key_of, self.endpoints)
        batches.bind(router, not_found, rate_limiter)
        pages.bind(self.endpoints)
        body_budget = BodyBudget(free_memory=lambda: replica.metrics.free_memory_bytes)
        self.handler = RequestHandler(
            replica,
            router,
            not_found,
            Authenticator(credentials),
            rate_limiter,
            guard,
            admission,
            responder,
            counters,
            body_budget,
        )
        limiter = ConnectionLimiter(connections_allowed(limits.connections), limits.connections_of_address)
        self._http = Connections(self.handler.handle, responder, self.handler.request_id, limiter, replica.keep_alive)
        self._credentials, self._rate_limiter, self._replica = credentials, rate_limiter, replica
        self._listener: Listener | None = None
        self._background_tasks: list[asyncio.Task[NoReturn]] = []

    async def listen(self, listening: socket.socket | None, host: str, port: int) -> None:
        """Accept connections on the bound socket `listening`, or at `host` and `port` if it is None."""
        https = self._credentials.https
        context = None if https is None else https.context
        self._listener = await listen(self._http, (host, port) if listening is None else listening, context)
        background = (self._credentials.reload_forever(), report_used_keys_forever(self._rate_limiter, self._replica))
        self._background_tasks = [asyncio.create_task(work) for work in background]

    async def stop(self, drain_seconds: float) -> None:
        """Stop accepting connections, end long polls, and give other requests `drain_seconds` to finish.

        Closing a connection while its client is sending would lose that request. Each connection is therefore closed
        after its next response, or after IDLE_DRAIN_SECONDS if it stays idle.
        """
        ends_at = asyncio.get_running_loop().time() + drain_seconds
        self.handler.draining = True
        self._registry.drain()
        self._http.pause_detector.close()
        if self._listener is not None:
            self._listener.close()
        for task in self._background_tasks:
            task.cancel()
        await self._http.wait_empty(min(IDLE_DRAIN_SECONDS, drain_seconds))
        self._http.close_idle()
        await self.handler.wait_idle(ends_at - asyncio.get_running_loop().time())
        await self._http.close_all(CLOSE_SECONDS)


def declared_endpoints(
    replica: Replica, registry: WatchRegistry, admission: AdmissionControl, counters: HttpCounters
) -> list[Endpoint]:
    """Return an endpoint for each declared operation and query that has a path."""
    writes, plans = WritePath(replica, registry, admission, counters), PlanLimits(replica)
    operations = [
        OperationEndpoint(operation, writes, plans.payload_bytes_max)
        for operation in OPERATIONS.values()
        if operation.path
    ]
    queries = [
        (AlertsEndpoint if query.name == "ops.attention" else QueryEndpoint)(query, writes)
        for query in QUERIES.values()
    ]
    return [*operations, *queries]


async def serve_http(replica: Replica, config: NodeConfig, *, listening: socket.socket | None = None) -> HttpServer:
    """Start serving HTTP for a replica. The replica need not have started yet.

    Args:
        replica: The replica to serve.
        config: The node's configuration.
        listening: A bound socket to use instead of `config.listen`.

    Raises:
        KeyFileError: A key file is unreadable or invalid.
        CertificateError: The HTTPS certificate is unusable.
        OSError: The address is in use.
    """
    limits = ClientLimits(**{field.name: getattr(config, field.name) for field in fields(ClientLimits)})
    server = HttpServer(replica, load_credentials(config), limits)
    address = parse_address(config.listen)
    assert listening is not None or address is not None, config.listen
    await server.listen(listening, *(address or ("", 0)))
    return server
