"""The backup of a cluster over HTTP: one long answer that goes as fast as its reader takes it.

An answer that cannot be ended as it should is broken off, and so is one whose reader stands still; the bytes say
themselves whether they are whole (`runstate_cluster.backup.format`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

from runstate_api.auth.authorization import Authorizer
from runstate_api.core.replica import BackupError, Replica
from runstate_api.dispatch.not_found import placeholder_query
from runstate_api.http.endpoint import NoResponse, Result
from runstate_api.http.node_endpoint import NodeEndpoint
from runstate_api.http.request import Call
from runstate_api.http.response import Page
from runstate_api.http.streaming import StreamedResponse
from runstate_cluster.backup.create import STALLED_S
from runstate_statemachine.core.declarations import Access
from runstate_statemachine.schema.errors import SERVICE_RATE_LIMITED, UNAVAILABLE, ApiError
from runstate_statemachine.schema.log_entry import OPERATOR

OCTETS = "application/octet-stream"
CONCURRENT_BACKUPS_MAX = 2

_log = logging.getLogger("runstate.http")


class BackupStream:
    """draining: whether the node stops, which waits for no backup."""

    def __init__(self, replica: Replica, draining: Callable[[], bool]) -> None:
        self._replica = replica
        self._draining = draining
        self._authorizer = Authorizer(replica)
        self._running = 0

    def endpoint(self) -> NodeEndpoint:
        return NodeEndpoint(
            "cluster.backup",
            "GET",
            "/admin/v1/backup",
            Access.OPERATOR,
            "Everything that the cluster keeps, at least as new as the request, as a file for `runstate restore`. "
            "`runstate backup` checks it while it comes.",
            self.respond,
            content_type=OCTETS,
            errors=(SERVICE_RATE_LIMITED,),
        )

    async def respond(self, call: Call) -> Result:
        if call.actor != OPERATOR:
            await self._authorizer.require(call, placeholder_query(Access.OPERATOR))
        if call.invalid is not None:
            raise call.invalid
        if self._running >= CONCURRENT_BACKUPS_MAX:
            raise ApiError(
                SERVICE_RATE_LIMITED, f"this node gives {CONCURRENT_BACKUPS_MAX} backups already: ask another, or later"
            )
        self._running += 1
        try:
            async with aclosing(await self._replica.backup(call.deadline)) as parts:
                return Page(200, OCTETS, b"") if call.method == "HEAD" else await self._send(call, parts)
        finally:
            self._running -= 1

    async def _send(self, call: Call, parts: AsyncGenerator[bytes, None]) -> Result:
        call.waited = True
        response = StreamedResponse(call, OCTETS)
        try:
            async for part in parts:
                if self._draining():
                    raise BackupError("the node stops")
                async with asyncio.timeout(STALLED_S):
                    await response.write(part)
            await response.end()
        except (BackupError, ConnectionError, TimeoutError) as error:
            if isinstance(error, BackupError) and not call.streaming:
                raise ApiError(UNAVAILABLE, f"no backup can be had from this node: {error}") from None
            why = f"no progress for {STALLED_S:.0f} s" if isinstance(error, TimeoutError) else error
            _log.warning("a backup was broken off: %s", why, extra={"request_id": call.id})
            if call.connection is not None:
                call.connection.drop()  # what waits to be sent would be taken for the end of a good one
            raise NoResponse from None
        return response
