"""Stream a backup of the cluster over HTTP, as fast as the client reads it.

The connection is aborted if the backup fails or the client stalls. The format (`runstate_cluster.backup.format`) lets
the client detect an incomplete file.
"""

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
    """The backup endpoint. `draining` returns whether the node is shutting down, which aborts a backup."""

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
            "Download a backup of the whole cluster, for `runstate restore`. It includes every write committed before "
            "the request. `runstate backup` verifies it during the download.",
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
                SERVICE_RATE_LIMITED,
                f"this node is already sending {CONCURRENT_BACKUPS_MAX} backups; retry later or use another node",
            )
        self._running += 1
        try:
            async with aclosing(await self._replica.backup(call.deadline)) as parts:
                return Page(200, OCTETS, b"") if call.method == "HEAD" else await self._send(call, parts)
        finally:
            self._running -= 1

    async def _send(self, call: Call, parts: AsyncGenerator[bytes]) -> Result:
        call.waited = True
        response = StreamedResponse(call, OCTETS)
        try:
            async for part in parts:
                if self._draining():
                    raise BackupError("the node is shutting down")
                async with asyncio.timeout(STALLED_S):
                    await response.write(part)
            await response.end()
        except (BackupError, ConnectionError, TimeoutError) as error:
            if isinstance(error, BackupError) and not call.streaming:
                raise ApiError(UNAVAILABLE, f"failed to create a backup on this node: {error}") from None
            why = f"no progress for {STALLED_S:.0f} s" if isinstance(error, TimeoutError) else error
            _log.warning("aborted a backup download: %s", why, extra={"request_id": call.id})
            if call.connection is not None:
                call.connection.drop()  # a clean close could look like the end of a complete backup
            raise NoResponse from None
        return response
