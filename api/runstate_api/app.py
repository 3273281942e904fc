"""The HTTP server of a node: puts the front together, listens, and stops without cutting anybody off."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import fields
from typing import NoReturn

from api.admin import Admin
from api.auth import Authenticator
from api.backup import BackupStream
from api.batch import Batches
from api.body_guard import BodyGuard
from api.callers import Callers
from api.cluster_troubles import AttentionEndpoint
from api.connections import Connections
from api.console_page import ConsolePage
from api.credentials import Credentials, credentials_of
from api.endpoint import Endpoint
from api.front import Front
from api.gate import Gate
from api.health import Health
from api.key_uses import keep_telling_uses
from api.limits import FAREWELL_SECONDS, ClientLimits
from api.listening import Listening, listen
from api.measures import Measures
from api.metrics import Counts, MetricsPage
from api.nowhere import Nowhere
from api.open_files import connections_allowed
from api.openapi import OpenApiPages
from api.operations import OperationEndpoint
from api.plans import Plans
from api.queries import QueryEndpoint
from api.replica import Replica
from api.respond import Responder
from api.room import Room
from api.router import Router
from api.stream import EventStream
from api.waiting import Hub
from api.wellness import Wellness
from api.writes import Writes
from cluster.addresses import parse_address
from cluster.config import NodeConfig
from statemachine.declare import OPERATIONS, QUERIES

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
