"""The HTTP server of a node: puts the front together, listens, and stops without cutting anybody off."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import fields
from typing import NoReturn

from runstate_api.auth.authentication import Authenticator
from runstate_api.auth.authorization import Gate
from runstate_api.auth.credentials import Credentials, credentials_of
from runstate_api.auth.key_last_used import keep_telling_uses
from runstate_api.auth.rate_limits import Callers
from runstate_api.core.counters import Measures
from runstate_api.core.limits import FAREWELL_SECONDS, ClientLimits
from runstate_api.core.replica import Replica
from runstate_api.dispatch.batch import Batches
from runstate_api.dispatch.body_guard import BodyGuard
from runstate_api.dispatch.not_found import Nowhere
from runstate_api.dispatch.operations import OperationEndpoint
from runstate_api.dispatch.proposals import Writes
from runstate_api.dispatch.queries import QueryEndpoint
from runstate_api.endpoints.admin import Admin
from runstate_api.endpoints.backup import BackupStream
from runstate_api.endpoints.cluster_health import AttentionEndpoint, Wellness
from runstate_api.endpoints.console import ConsolePage
from runstate_api.endpoints.event_stream import EventStream
from runstate_api.endpoints.probes import Health
from runstate_api.handler import Front
from runstate_api.http.connection import Connections
from runstate_api.http.connection_limits import Room, connections_allowed
from runstate_api.http.endpoint import Endpoint
from runstate_api.http.listener import Listening, listen
from runstate_api.http.response import Responder
from runstate_api.http.router import Router
from runstate_api.longpoll.watchers import Hub
from runstate_api.metrics.endpoint import Counts, MetricsPage
from runstate_api.openapi.document import OpenApiPages
from runstate_api.validation.plan_limits import Plans
from runstate_cluster.config.addresses import parse_address
from runstate_cluster.config.node_config import NodeConfig
from runstate_statemachine.core.declarations import OPERATIONS, QUERIES

CLOSE_SECONDS = 1.0


class HttpServer:
    """A node's HTTP front, listening until it is stopped. endpoints: everything that it serves."""

    def __init__(
        self, replica: Replica, credentials: Credentials | None = None, limits: ClientLimits | None = None
    ) -> None:
        """credentials: without any there is no operator. limits: of clients, without any nothing that can be set is."""
        credentials, limits = credentials or Credentials(), limits or ClientLimits()
        measures = Measures()
        guard = BodyGuard(replica)
        batches, pages = Batches(replica, guard, measures), OpenApiPages()
        self._hub = Hub(replica, limits.polls_of_key)
        health = Health(replica, lambda: self.front.draining)
        counts = Counts(
            replica,
            measures,
            connections=lambda: self._http.room.count,
            in_flight=lambda: self.front.in_flight,
            long_polls=lambda: len(self._hub),
            turned_out=lambda: self._http.room.turned_out,
            https=credentials.https,
        )
        self.responder = responder = Responder(replica)
        self.endpoints: list[Endpoint] = [
            *declared(replica, self._hub, measures),
            *health.endpoints(),
            *Admin(replica).endpoints(),
            BackupStream(replica, lambda: self.front.draining).endpoint(),
            Wellness(replica).endpoint(),
            *pages.endpoints(),
            *ConsolePage().endpoints(),
            MetricsPage(counts, replica, credentials).endpoint(),
            EventStream(replica, self._hub, responder).endpoint(),
            batches.endpoint(),
        ]
        router = Router(self.endpoints)
        nowhere = Nowhere(router, replica)
        callers = Callers(limits, Gate(replica).key_of, self.endpoints)
        batches.begin(router, nowhere, callers)
        pages.begin(self.endpoints)
        self.front = Front(router, nowhere, Authenticator(credentials), callers, guard, responder, measures)
        room = Room(connections_allowed(limits.connections), limits.connections_of_address)
        self._http = Connections(self.front.handle, responder, self.front.request_id, room)
        self._credentials, self._callers, self._replica = credentials, callers, replica
        self._listening: Listening | None = None
        self._beside: list[asyncio.Task[NoReturn]] = []

    async def listen(self, listening: socket.socket | None, host: str, port: int) -> None:
        """Accept connections at the address, or on a socket that is bound already."""
        https = self._credentials.https
        context = None if https is None else https.context
        self._listening = await listen(self._http, (host, port) if listening is None else listening, context)
        beside = (self._credentials.keep_up(), keep_telling_uses(self._callers, self._replica))
        self._beside = [asyncio.create_task(work) for work in beside]

    async def stop(self, drain_seconds: float) -> None:
        """Take no new connections, answer polls early and the rest within drain_seconds, then close.

        A connection that is closed while its client sends leaves the client without an answer. So every answer from
        now on ends its connection, and those that say nothing for a second are closed only then.
        """
        ends_at = asyncio.get_running_loop().time() + drain_seconds
        self.front.draining = True
        self._hub.drain()
        self._http.stall_watch.close()
        if self._listening is not None:
            self._listening.close()
        for task in self._beside:
            task.cancel()
        await self._http.wait_empty(min(FAREWELL_SECONDS, drain_seconds))
        self._http.close_quiet()
        await self.front.wait_idle(ends_at - asyncio.get_running_loop().time())
        await self._http.end(CLOSE_SECONDS)


def declared(replica: Replica, hub: Hub, measures: Measures) -> list[Endpoint]:
    """The endpoints of all declared operations and queries that have a path."""
    writes, plans = Writes(replica, hub, measures), Plans(replica)
    operations = [
        OperationEndpoint(operation, writes, plans.payload_bytes_max)
        for operation in OPERATIONS.values()
        if operation.path
    ]
    queries = [
        (AttentionEndpoint if query.name == "ops.attention" else QueryEndpoint)(query, writes)
        for query in QUERIES.values()
    ]
    return [*operations, *queries]


async def serve_http(replica: Replica, config: NodeConfig, *, listening: socket.socket | None = None) -> HttpServer:
    """Serve HTTP for a replica, from before it has started, until the server is stopped.

    listening: a bound socket, instead of `config.listen`. Raises KeyFileError, CertificateError, OSError when the
    address is taken.
    """
    limits = ClientLimits(**{field.name: getattr(config, field.name) for field in fields(ClientLimits)})
    server = HttpServer(replica, credentials_of(config), limits)
    address = parse_address(config.listen)
    assert listening is not None or address is not None, config.listen
    await server.listen(listening, *(address or ("", 0)))
    return server
